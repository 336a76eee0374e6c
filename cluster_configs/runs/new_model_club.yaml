# Friends train a new model over weeks: tessera host --config new_model_club.yaml --expect 4 data.source=my-texts/
#
# The model has two stages, and each stage two people, so anybody can be off, the host too. Replicas take local steps
# and average rarely, and `mesh.profile: wan` rounds what passes between the stages to 8 bits.
run_id: club
model:
  preset: 10m
layout:
  stages: 2
  replicas: 2
data:
  tokenizer: bpe  # learned from the first version's text, and kept for all later ones
local:
  dtype: auto
  compile: auto
averaging:  # `tessera plan` finds the interval for your links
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
