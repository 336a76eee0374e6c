# A run that others join from their homes: tessera simulate --config home.yaml data.source=my-texts/
# While it trains, `tessera ticket` prints the command for one more machine.
#
# Two participants on this machine hold half of a model of 10 million parameters each. Guests become further replicas.
model:
  preset: 10m
layout:
  stages: 2
  replicas: 1
  max_model_share: 0.6
local:
  dtype: auto
  compile: auto
averaging:  # replicas take local steps, and average rarely; `tessera plan` finds the interval for your links
  interval: 32
  bits: 4
mesh:
  profile: wan
train:
  steps: 4000
  num_microbatches: 16
  microbatch_size: 4
  seq_len: 256
  validate_every: 128
optimizer:
  lr: 0.002
  warmup_steps: 100
checkpoint:
  interval: 128
  trustees: [owner]  # sealed, but you alone can open it until you add the keys of others: `tessera trustee --help`
