# Four computing centres, each with four nodes of four H100s, pre-train a model of 32 billion parameters.
# labs.yaml explains the settings. Plan first, then add your data.source and data.tokenizer:
#   tessera plan --config centres.yaml --participants centres.participants.yml
run_id: centres
model:
  # Fast GPUs need a deep model: each further layer gives them work, and adds no traffic between the labs.
  preset: 8b
  hidden_size: 5120
  num_layers: 64
  num_heads: 40
  intermediate_size: 27648
  vocab_size: 128256
  mask_documents: true
layout:
  majority_cuts: true
  max_model_share: 0.52  # it counts all nodes of a centre together
data:
  share_mb: 0
  holdout: 0.001
local:
  dtype: auto
  activation_checkpointing: auto
mesh:
  profile: wan
train:
  steps: 150000
  num_microbatches: 256
  microbatch_size: 4
  seq_len: 4096
  z_loss: 0.0001
  validate_every: 500
  max_spike_rollbacks: 10
optimizer:
  lr: 0.0003
  warmup_steps: 2000
  schedule: wsd
  decay_embeddings: false
checkpoint:
  interval: 200
