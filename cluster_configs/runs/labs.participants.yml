# The labs for which labs.yaml is planned. Replace them by yours. The bandwidths and the round trips are assumptions.
# `time_share` is the share of the time for which its scheduler gives a lab the GPUs.
sites:
  - name: north
    up_mbps: 10000
    down_mbps: 10000
    round_trip_ms: 20
    time_share: 0.7
    machines:
      - {gpu: rtx-4090, gpus: 8}
  - name: east
    up_mbps: 10000
    down_mbps: 10000
    round_trip_ms: 20
    time_share: 0.7
    machines:
      - {gpu: rtx-4090, gpus: 8}
  - name: south
    up_mbps: 10000
    down_mbps: 10000
    round_trip_ms: 20
    time_share: 0.7
    machines:
      - {gpu: rtx-4090, gpus: 8}
  - name: west
    up_mbps: 10000
    down_mbps: 10000
    round_trip_ms: 20
    time_share: 0.7
    machines:
      - {gpu: rtx-4090, gpus: 8}
