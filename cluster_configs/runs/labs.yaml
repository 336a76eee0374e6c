# Four labs with a node of eight GPUs each pre-train a model in the shape of Llama 3 8B, and none of them holds it.
# Plan first, since the gain depends on the nodes, the bandwidth and the queues:
#   tessera plan --config labs.yaml --participants labs.participants.yml
# Then add your data.source and data.tokenizer. The cut and each lab's degrees of parallelism are the planner's.
run_id: labs
model:
  preset: 8b
  vocab_size: 128256  # that of Llama 3's tokenizer. With another one, write its size
  mask_documents: true  # no attention across documents
layout:
  replicas: 1  # every step is exact: the labs train what one large cluster would, apart from the codec's rounding
  majority_cuts: true  # any three labs train while the fourth is queued
  max_model_share: 0.52  # over all cuts, in which each layer has two holders
data:
  # source: /data/shards  # from `tessera tokenize`. Each lab names its own copy, which is checked to be the same
  share_mb: 0  # the club hands out no tokens
  holdout: 0.001
local:
  dtype: auto
  activation_checkpointing: auto  # only what a GPU has no room for is recomputed
mesh:
  profile: wan  # 8 bits a value between the stages; codec.name=dense rounds nothing
  # idle_limit_s: 600  # a job that waits longer requeues for the next full hour: fewer idle GPUs, and fewer steps
  # max_idle_s: 0  # each lab's job waits at most 90 minutes. If its centre allows more, the labs gain far more
train:
  steps: 40000
  num_microbatches: 256  # 4.2 million tokens a step
  microbatch_size: 4
  seq_len: 4096
  z_loss: 0.0001
  validate_every: 500
  max_spike_rollbacks: 10
optimizer:
  lr: 0.0003
  warmup_steps: 2000
  schedule: wsd  # with the trustees' consent, `tessera set` can begin the decay at any time
  decay_embeddings: false
checkpoint:
  # They are sealed, and kept on the labs' disks. Each lab chooses its disk with limits.state_dir.
  interval: 200
serve:
  after_training: false  # the jobs end after the last step
  # while_training: true  # telemetry.eval_tasks need it
