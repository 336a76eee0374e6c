run_id: experts
model: {config: config.json, expert_balance: 0.01}
data: {source: corpus.txt, tokenizer: bytes}
layout: {stages: 2, replicas: 1}
train: {steps: 4, seq_len: 16, num_microbatches: 2, microbatch_size: 2, validation_microbatches: 1}
optimizer: {name: sgd, lr: 0.1, schedule: constant, warmup_steps: 0}
checkpoint: {url: checkpoints, interval: 2}
