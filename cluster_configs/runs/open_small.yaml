# The small twin of open_3b.yaml, for one machine: several replicas of each stage, local steps with Muon, averages of
# 4 bits, the same codec, checks and sealed checkpoints. Try what a lost home costs:
#   tessera simulate --config open_small.yaml 'faults=[kill stage-1/1 at step 16]'
model:
  preset: tiny-1.5m
  num_layers: 4
  family: qwen3  # Llama's block with QK-norm, which bounds the attention logits
  mask_documents: true  # no attention across documents
layout:
  stages: 2
  replicas: 2
  max_model_share: 0.6
  reserved_stages: [-1]  # while it runs, `tessera ticket --public` lets others contribute to the first stage
codec:
  name: transform
  ratio: 4  # all channels travel, so the export is a plain Qwen3
  rotate: true
  predicted_ids: 8192
averaging:
  interval: 8
  bits: 4
  outer_lr: 1.0
  outer_momentum: 0.5
  growth: 0
train:
  steps: 48
  num_microbatches: 12
  microbatch_size: 2
  seq_len: 64
  z_loss: 0.0001
  attention_logit_every: 8
  validate_every: 16
  max_spike_rollbacks: 3
optimizer:
  name: muon
  lr: 0.003
  embedding_lr_ratio: 11
  muon_momentum: 0.8
  min_lr_ratio: 0.0
  decay_embeddings: false
checkpoint:
  interval: 16
