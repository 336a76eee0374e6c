model: {pretrained: base, lora_rank: 2}
layout: {stages: 2, replicas: 1, max_model_share: 1.0}
train: {steps: 6, num_microbatches: 4, microbatch_size: 2, seq_len: 64, validate_every: 0}
optimizer: {lr: 0.01, schedule: constant, warmup_steps: 2}
data: {source: chats.jsonl}
codec: {name: dense}
checkpoint: {interval: 3}
telemetry: {wandb: disabled}
