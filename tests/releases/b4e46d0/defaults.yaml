run_id: ''
model:
  preset: tiny-1.5m
  vocab_size: 0
  hidden_size: 128
  num_layers: 8
  num_heads: 4
  num_kv_heads: 2
  intermediate_size: 352
  rope_theta: 10000.0
  norm_eps: 1.0e-05
  dtype: fp32
  pretrained: ''
  revision: ''
  lora_rank: 0
  lora_alpha: 8.0
  lora_targets:
  - q_proj
  - v_proj
  family: llama
  head_dim: 0
  rope_scaling: none
  rope_factor: 1.0
  rope_original_positions: 8192
  rope_low_freq_factor: 1.0
  rope_high_freq_factor: 4.0
  max_positions: 0
  sliding_window: 0
  tie_embeddings: false
  pad_token_id: -1
  block: ''
  block_options: {}
optimizer:
  name: adamw
  lr: 0.003
  beta1: 0.9
  beta2: 0.95
  eps: 1.0e-08
  weight_decay: 0.1
  momentum: 0.0
  muon_momentum: 0.95
  max_grad_norm: 1.0
  schedule: cosine
  warmup_steps: 10
  min_lr_ratio: 0.1
train:
  steps: 100
  num_microbatches: 16
  microbatch_size: 8
  seq_len: 128
  seed: 0
  max_in_flight: 0
  schedule: 1f1b
  validate_every: 25
  validation_microbatches: 8
  local_snapshot_interval: 10
  on_stage_lost: wait
data:
  source: stdlib
  field: text
  tokenizer: bytes
  vocab_size: 4096
  holdout: 0.05
  cache: ''
  tokenizer_revision: ''
  encoding: ''
  format: auto
  split_at_marks: true
  mix: []
layout:
  stages: 4
  layers_per_stage: []
  replicas: 2
  spares: 0
  rebalance: true
  max_model_share: 0.5
  group_sites: true
  guests_choose_stage: false
local:
  data_parallel: 1
  tensor_parallel: 1
  tensor_shares: []
  sequence_parallel: false
  zero_stage: 1
  device: auto
  threads: 1
  dtype: model
  offload: none
  offload_dir: ''
  activation_checkpointing: false
  compile: false
  deepspeed: {}
  ignore_memory_estimate: false
  overrides: []
consensus:
  liars: 0
  check_share: 0.0
codec:
  name: quantized
  forward: int8
  backward: int8
  block_size: 64
  ratio: 16.0
  dtype: model
  overrides: []
  calibration_tokens: 0
averaging:
  interval: 1
  bits: 32
  outer_lr: 0.6
  outer_momentum: 0.65
  growth: 0.0625
mesh:
  profile: local
  listen: auto
  advertise: auto
  invitation_dir: ''
  participants: []
  relay_mbps: 1000.0
  relay_gb_per_day: 10000.0
  map_port: false
  lan_discovery: false
  rendezvous: ''
  preemption_notice: none
  preemption_url: ''
  remove_voters_after_s: 0.0
limits:
  up_mbps: 0.0
  gb_per_day: 0.0
  hours: ''
  compute_share: 1.0
emulate:
  allow: false
  up_mbps: 0.0
  down_mbps: 0.0
  delay_ms: 0.0
  jitter_ms: 0.0
  tokens_per_s: 0.0
  overrides: []
ray:
  address: ''
  dashboard: false
  object_store_mb: 256
  gpus_per_shard: 0.0
  cpus_per_shard: 0.0
  placement_timeout_s: 120.0
telemetry:
  output: outputs
  progress: auto
  live_page: true
  live_page_port: 0
  verbose: false
  ray_metrics: true
  wandb: offline
  wandb_project: tessera
  callbacks: []
  prompts: []
checkpoint:
  url: ''
  interval: 50
  keep_last: 3
  keep_every_n: 0
  keep_hours: 0.0
  resume: ''
  resume_commit: null
  resume_timeline: null
  skip_steps: 0
  keep_model: false
  trustees: []
  threshold: 0
  trustee_timeout_s: 600.0
serve:
  only: false
  while_training: false
  max_context: 0
  cache_mb: 1024
  max_requests: 64
  threads: 0
  listen: auto
  require_keys: false
  keys_file: ''
  model_name: ''
shares:
  training_weight: 3.0
  serving_weight: 1.0
  stage_cost: parameters
faults: []
churn: []
