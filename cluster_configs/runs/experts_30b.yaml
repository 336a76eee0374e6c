# Pre-training of a mixture of experts in the shape of Qwen3-30B-A3B, on four nodes with eight GPUs of 80 GB each:
#   tessera plan --config experts_30b.yaml --participants experts_30b.participants.yml
#   tessera train --config experts_30b.yaml data.source=/data/shards
#
# It has 30.5 billion parameters, of which 3.35 billion are active. Each node holds a quarter of the layers. Each of its
# GPUs has 16 of a layer's 128 experts, and an eighth of the microbatch.
model:
  config: example:experts_30b  # that is experts_30b.json. Name your own file, a model's folder, or a name on the Hub
layout:
  stages: 4
  replicas: 1
  max_model_share: 1.0  # all nodes are yours
local:
  expert_parallel: 8
  dtype: auto
  activation_checkpointing: auto
codec:
  dtype: bf16  # the type that these GPUs compute with, so half the bytes lose nothing
train:
  steps: 100000
  num_microbatches: 64  # 4.2 million tokens a step
  microbatch_size: 16
  seq_len: 4096
  validate_every: 1000
optimizer:
  lr: 0.0003
  warmup_steps: 2000
