# The design of open_3b.yaml for the same lab and crowd, with 8 billion parameters. It takes months, and homes need
# 16 GB free on a GPU. Plan first, since the gain and the layout depend on the machines:
#   tessera plan --config open_8b.yaml --participants open_8b.participants.yml
# Then add your data.source, data.tokenizer and bucket. open_small.yaml has the same design, and runs on one machine.
run_id: open-8b
model:
  preset: 8b
  hidden_size: 2304  # deep and narrow, because the traffic grows with the width
  num_layers: 120
  num_heads: 18
  num_kv_heads: 6
  intermediate_size: 6912
  vocab_size: 128256
  family: qwen3  # Llama's block with QK-norm, which bounds the attention logits
  mask_documents: true  # no attention across documents
layout:
  stages: 8  # one for each GPU of the lab
  layers_per_stage: [11, 16, 16, 16, 16, 15, 15, 15]  # the first stage also has the embedding
  replicas: 1  # the founders with a GPU. As contributors come, they move to the reserved stage. Each other stage
  # also gets two holders: founders without a GPU, which keep its state
  reserved_stages: [-1]  # no stranger gets it. Two founding sites need one each, such as [0, -1]
public:
  min_up_mbps: 100  # a slower home costs more as a further replica than it computes
  min_tflops: 20
  max_contributors: 56
  # The page that people share, and what it says of you:
  # page: s3://public-bucket/open-8b
  # url: https://example.org/open-8b/
  # title: An open model of 8 billion parameters
  # description: What the model is for, and why people should help.
  # lab: Who you are, https://example.org
  # contact: open-8b@example.org
  # data: What it is trained on
  # license: Apache-2.0
  # reward: The weights at the end, and your name in the model card
local:
  dtype: auto
  activation_checkpointing: auto  # only what a GPU has no room for is recomputed
  compile: auto
  overrides: [{who: holders, threads: 8}]  # they compute a pass again when contributors disagree
codec:
  name: transform
  ratio: 4  # 4 bits a value each way. Up to 6, all channels travel, and the export is a plain Qwen3
  rotate: true
  predicted_ids: 8192
averaging:  # a longer interval gives more tokens a second, and learns less from each
  interval: 8
  bits: 4
  outer_lr: 1.0
  outer_momentum: 0.5
mesh:
  profile: wan
train:
  steps: 120000
  num_microbatches: 1024
  microbatch_size: 1
  max_in_flight: 32  # about four for each stage, which keeps the uplinks busy
  seq_len: 4096
  z_loss: 0.0001
  attention_logit_every: 16  # each replica measures one microbatch in this many steps
  validate_every: 1024
  local_snapshot_interval: 256  # for contributors; founders store every round
  max_spike_rollbacks: 10
optimizer:  # many replicas lose less with Muon, and with a short memory of its momentum
  name: muon
  lr: 0.0003
  embedding_lr_ratio: 48  # the root of the hidden size
  muon_momentum: 0.8
  warmup_steps: 2000
  schedule: wsd  # `tessera set` can begin the decay at any time
  min_lr_ratio: 0.0
  decay_embeddings: false
checkpoint:
  # Only founders need the bucket, and none of them can read what is in it. With both lines, the same command resumes:
  # url: s3://bucket/folder
  # resume: ${checkpoint.url}
  interval: 256  # founders upload about 10 GB a stage
  # Damage may be noticed late, and the newest three cover 18 hours. Together these take about 2.5 TB:
  keep_every_n: 1024  # about one a day, if a step takes 85 s
  keep_hours: 672  # for four weeks
