# The centres for which centres.yaml is planned. Replace them by yours. All figures are assumptions.
# `up_mbps` and `down_mbps` are shared by a centre's nodes, and `network_mbps` is each node's link to the others.
sites:
  - name: north
    up_mbps: 10000
    down_mbps: 10000
    round_trip_ms: 20
    network_mbps: 100000
    time_share: 0.7
    machines:
      - {count: 4, gpu: h100, gpus: 4}
  - name: east
    up_mbps: 10000
    down_mbps: 10000
    round_trip_ms: 20
    network_mbps: 100000
    time_share: 0.7
    machines:
      - {count: 4, gpu: h100, gpus: 4}
  - name: south
    up_mbps: 10000
    down_mbps: 10000
    round_trip_ms: 20
    network_mbps: 100000
    time_share: 0.7
    machines:
      - {count: 4, gpu: h100, gpus: 4}
  - name: west
    up_mbps: 10000
    down_mbps: 10000
    round_trip_ms: 20
    network_mbps: 100000
    time_share: 0.7
    machines:
      - {count: 4, gpu: h100, gpus: 4}
