# The nodes for which experts_30b.yaml is planned. Replace them by yours.
- {name: node, count: 4, gpu: h100, gpus: 8, up_mbps: 100000, down_mbps: 100000}
