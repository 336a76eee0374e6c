# The nodes for which long_8b.yaml is planned. Replace them by yours.
sites:
  - name: cluster
    network_mbps: 100000
    machines:
      - {name: node, count: 2, gpu: h100, gpus: 8}
