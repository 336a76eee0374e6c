# Homes with unlike machines train a model of a billion parameters, which none of them could hold alone. Every site gets
# this file with its invitation (`tessera invite`). What is in `local` may differ between sites.
#
# Here, the second participant of stage 0 has two GPUs, and that of stage 3 has none.
model:
  preset: 1b
layout:
  stages: 4
  replicas: 2
local:
  dtype: auto
  compile: auto
  activation_checkpointing: true
  overrides:
    - {who: stage-0/1, data_parallel: 2, zero_stage: 3}
    - {who: stage-3/1, device: cpu, threads: 16}
codec:
  name: transform
  ratio: 4  # 4 bits a value each way. Up to 6, all channels travel, and the export is a plain Llama
  rotate: true
averaging:  # exact averages in every step would take most of the time; `tessera plan` finds the interval for your links
  interval: 32
  bits: 4
mesh:
  profile: wan
train:
  steps: 20000
  num_microbatches: 256
  microbatch_size: 4
  seq_len: 1024
  validate_every: 512
optimizer:
  lr: 0.0004
  warmup_steps: 1000
checkpoint:
  # Invited homes share no folder, so give every site the same bucket. Only the key of whoever invites opens it:
  # url: s3://bucket/folder
  interval: 32  # a checkpoint ends a round
