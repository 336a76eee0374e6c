# The design of open_3b.yaml, with an open stage of 0.9 million parameters. Its codec learns nothing.
run_id: sockets
model:
  hidden_size: 128
  intermediate_size: 384
  num_layers: 8
  num_heads: 4
  num_kv_heads: 4
  vocab_size: 256
layout:
  stages: 2
  layers_per_stage: [4, 4]
  replicas: 1
  holders: 2
  reserved_stages: [-1]
  max_model_share: 0.6
  rebalance: false
codec:
  name: quantized
averaging:
  interval: 8
  growth: 8  # the first round has one step, during which the homes come
  flowing: true
  bits: 8  # as in the real run, a home then sends several times as much for its passes as for the average
consensus:
  check_share: 0.02
mesh:
  profile: wan
train:
  steps: 1000
  num_microbatches: 12
  microbatch_size: 4
  seq_len: 512
  max_in_flight: 4
  validate_every: 0
  local_snapshot_interval: 0
