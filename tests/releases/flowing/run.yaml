model: {num_layers: 3, hidden_size: 16, num_heads: 2, num_kv_heads: 1, intermediate_size: 32}
layout: {stages: 3, replicas: 2, max_model_share: 1.0, reserved_stages: [-1], rebalance: false}
train: {steps: 12, num_microbatches: 4, microbatch_size: 2, seq_len: 16, validate_every: 0}
averaging: {interval: 4, growth: 0, flowing: true}
optimizer: {schedule: constant, warmup_steps: 2}
data: {source: corpus.txt}
codec: {name: dense}
telemetry: {wandb: disabled}
