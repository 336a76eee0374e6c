# Training on one laptop: tessera simulate --config laptop.yaml data.source=my-texts/
#
# Two participants hold half of a model of 10 million parameters each. They share the laptop's GPU if it has one.
model:
  preset: 10m
layout:
  stages: 2
  replicas: 1
local:
  threads: 2
  dtype: auto
train:
  steps: 1000
  num_microbatches: 8
  microbatch_size: 8
  seq_len: 256
  validate_every: 100
optimizer:
  lr: 0.002
  warmup_steps: 50
