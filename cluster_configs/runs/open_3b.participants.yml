# The machines for which open_3b.yaml is planned. Replace them by those that you expect. The mix is an assumption:
# most GPUs have 12 or 16 GB, the median uplink is 50 Mbit/s, and three homes in ten have fibre. GPUs and links are independent.
lab:
  up_mbps: 1000
  down_mbps: 1000
  round_trip_ms: 50
  network_mbps: 10000
  machines:
    - {name: lab, count: 8, gpu: rtx-4090}
contributors:
  - {name: dsl-3060, count: 30, gpu: rtx-3060, up_mbps: 20, down_mbps: 100, round_trip_ms: 80, stay_hours: 4}
  - {name: cable-3060, count: 40, gpu: rtx-3060, up_mbps: 50, down_mbps: 300, round_trip_ms: 60, stay_hours: 4}
  - {name: fibre-3060, count: 30, gpu: rtx-3060, up_mbps: 250, down_mbps: 500, round_trip_ms: 40, stay_hours: 4}
  - {name: dsl-4080, count: 30, gpu: rtx-4080, up_mbps: 20, down_mbps: 100, round_trip_ms: 80, stay_hours: 4}
  - {name: cable-4080, count: 40, gpu: rtx-4080, up_mbps: 50, down_mbps: 300, round_trip_ms: 60, stay_hours: 4}
  - {name: fibre-4080, count: 30, gpu: rtx-4080, up_mbps: 250, down_mbps: 500, round_trip_ms: 40, stay_hours: 4}
  - {name: dsl-3090, count: 15, gpu: rtx-3090, up_mbps: 20, down_mbps: 100, round_trip_ms: 80, stay_hours: 4}
  - {name: cable-3090, count: 20, gpu: rtx-3090, up_mbps: 50, down_mbps: 300, round_trip_ms: 60, stay_hours: 4}
  - {name: fibre-3090, count: 15, gpu: rtx-3090, up_mbps: 250, down_mbps: 500, round_trip_ms: 40, stay_hours: 4}
  - {name: dsl-4090, count: 15, gpu: rtx-4090, up_mbps: 20, down_mbps: 100, round_trip_ms: 80, stay_hours: 4}
  - {name: cable-4090, count: 20, gpu: rtx-4090, up_mbps: 50, down_mbps: 300, round_trip_ms: 60, stay_hours: 4}
  - {name: fibre-4090, count: 15, gpu: rtx-4090, up_mbps: 250, down_mbps: 500, round_trip_ms: 40, stay_hours: 4}
