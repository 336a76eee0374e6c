# The machines for which open_8b.yaml is planned. Replace them by those that you expect.
- {name: home, count: 300, gpu: rtx-4090, up_mbps: 20, down_mbps: 200, round_trip_ms: 50}
