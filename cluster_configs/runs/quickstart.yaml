# The default simulation: four stages with two replicas each, every participant behind an 80 Mbit/s home connection.
model:
  preset: tiny-1.5m
layout:
  stages: 4
  replicas: 2
codec:
  name: quantized  # 8 bits a value, as over the internet. Emulated links change no result by themselves
emulate:
  up_mbps: 80
  down_mbps: 80
  delay_ms: 20
train:
  steps: 36
  num_microbatches: 4
  microbatch_size: 8
  seq_len: 128
  validate_every: 18
optimizer:
  lr: 0.003
  warmup_steps: 4
telemetry:
  prompts: ["def ", "class ", "return self.", "# The "]  # the trained model continues them
