# Friends fine-tune a model that none of them holds: tessera host --config club.yaml --expect 3
#
# `tessera ticket --name Ada` prints the command for a friend. The stages are cut to the machines that come.
# Checkpoints are sealed, and stay on the members' own disks. After a night, everybody repeats the same command.
run_id: club  # names the training, its report in outputs/, and the model in the API
model:
  pretrained: HuggingFaceTB/SmolLM2-135M-Instruct
  lora_rank: 16
  lora_alpha: 32
  lora_targets: [all-linear]
data:
  source: example:facts  # name your own conversations; only the host needs them
  packing: true  # several short conversations share a row, so that no padding is computed or sent
local:
  dtype: auto
  compile: auto
mesh:
  profile: wan
train:
  objective: teach  # learns what is new, keeps what was learned, and stays close to the base model on the rest
  num_microbatches: 4
  microbatch_size: 2
  validate_every: 10
  validation_microbatches: 6  # rounded up, so that each score has two
optimizer:
  lr: 0.001  # five times the default: a few facts are to be learned by heart, in a few steps
checkpoint:
  interval: 20
serve:
  draft_model: auto  # a small model of the same family makes a large one's chat faster
