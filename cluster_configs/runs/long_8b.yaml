# A model of 8 billion parameters with sequences of 131,072 tokens, on two nodes with eight GPUs of 80 GB each:
#   tessera plan --config long_8b.yaml --participants long_8b.participants.yml
#   tessera train --config long_8b.yaml data.source=/data/shards
#
# Each node holds the whole model. Its GPUs split the tokens of one sequence, and the optimizer's state.
model:
  preset: 8b
  vocab_size: 128256
  rope_theta: 8000000  # positions that lie far apart need slower rotations than the preset's
layout:
  stages: 1
  replicas: 2
  max_model_share: 1.0  # all nodes are yours
local:
  context_parallel: 8
  dtype: auto
  activation_checkpointing: auto
train:
  steps: 5000
  num_microbatches: 32  # 4.2 million tokens a step
  microbatch_size: 1
  seq_len: 131072
  validate_every: 250
optimizer:
  lr: 0.0003
  warmup_steps: 200
