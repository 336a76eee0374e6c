run_id: ''
model:
  preset: tiny-1.5m
  vocab_size: 0
  width: 128
  layers: 8
  heads: 4
  kv_heads: 2
  ffn: 352
  rope_theta: 10000.0
  norm_eps: 1.0e-05
  dtype: fp32
  recompute: false
optimizer:
  name: adamw
  lr: 0.003
  beta1: 0.9
  beta2: 0.95
  eps: 1.0e-08
  weight_decay: 0.1
  momentum: 0.0
  clip: 1.0
  schedule: cosine
  warmup_steps: 10
  min_lr_ratio: 0.1
train:
  steps: 100
  microbatches: 16
  microbatch_size: 8
  sequence: 128
  seed: 0
  in_flight: 0
  validate_every: 25
  validation_microbatches: 8
  keep_every: 10
  lost_stage: wait
data:
  source: stdlib
  field: text
  tokenizer: bytes
  vocab_size: 4096
  holdout: 0.05
  cache: ''
  fingerprint: ''
layout:
  stages: 4
  replicas: 2
  spares: 0
  devices: 1
  zero: 1
  device: auto
  threads: 1
  rebalance: true
  max_model_share: 0.5
mesh:
  profile: local
  host: 127.0.0.1
  bundle: ''
  participants: []
  spot: none
  spot_url: ''
emulate:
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
telemetry:
  output: outputs
  progress: auto
  ray_metrics: true
  wandb: offline
  wandb_project: tessera
checkpoint:
  url: ''
  every: 50
  last: 3
  keep_multiples: 0
  keep_hours: 0.0
  resume: ''
  resume_history: -1
  resume_commit: -1
  history: 0
faults: []
churn: []
