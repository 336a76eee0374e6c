# The machines for which open_8b.yaml is planned. Replace them by those that you expect.
lab:
  up_mbps: 1000  # to the internet; all its machines and its holders share it
  down_mbps: 1000
  round_trip_ms: 50
  network_mbps: 10000  # among its own machines
  machines:
    - {name: lab, count: 20, gpu: rtx-4090}
contributors:
  # Half of them leave within stay_hours, and others come.
  - {name: home, count: 280, gpu: rtx-4090, up_mbps: 20, down_mbps: 200, round_trip_ms: 50, stay_hours: 4}
