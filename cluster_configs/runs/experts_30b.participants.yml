# The nodes for which experts_30b.yaml is planned. Replace them by yours.
sites:
  - name: cluster
    network_mbps: 100000
    machines:
      - {name: node, count: 4, gpu: h100, gpus: 8}
