# What a setting means where a stored config, ticket, notice or ledger leaves it out. Hashes of settings depend on this
# table, so never change or remove an entry. A new setting gets the value that says what Tessera did without it.
model: {
  preset: tiny-1.5m, vocab_size: 0, hidden_size: 128, num_layers: 8, num_heads: 4, num_kv_heads: 2,
  intermediate_size: 352, rope_theta: 10000.0, norm_eps: 1.0e-05, dtype: fp32, pretrained: "", revision: "",
  pretrained_hash: "", lora_rank: 0, lora_alpha: 8.0, lora_targets: [q_proj, v_proj], family: llama, head_dim: 0,
  rope_scaling: none, rope_factor: 1.0, rope_original_positions: 8192, rope_low_freq_factor: 1.0,
  rope_high_freq_factor: 4.0, max_positions: 0, sliding_window: 0, tie_embeddings: false, pad_token_id: -1, block: "",
  block_layers: "", block_options: {}, block_hash: "", block_sizes: [], block_flops: 0, block_activations: 0, frozen: model,
  published_4bit: "", lora_dropout: 0.0, trained_tokens: [], added_tokens: 0, adapter: "", adapter_hash: "",
  implementation: auto, architecture: "", layer_costs: [], transformers_version: "", published_format: "",
  published_bytes: 0.0, mask_documents: false, separator_id: -1, subspace: 0, codec_ends: "", config: "",
  train_routers: false, expert_balance: null, codec_code_hash: "", dropout: false, attention_dropout: 0.0,
  sublayers: "", splits_tokens: null,
}
optimizer: {
  name: adamw, lr: 0.003, beta1: 0.9, beta2: 0.95, eps: 1.0e-08, weight_decay: 0.1, momentum: 0.0,
  muon_momentum: 0.95, max_grad_norm: 1.0, schedule: cosine, warmup_steps: 10, min_lr_ratio: 0.1, schedule_start: 0,
  decay_start: null, decay_embeddings: true, embedding_lr_ratio: 1.0, options: {}, source_hash: "", description: {},
  schedule_options: {}, schedule_table: "", groups: [], tables: [], ema: 0.0,
}
optimizer.groups[]: {
  match: "", lr_ratio: null, weight_decay: null,
}
train: {
  steps: 100, num_microbatches: 16, microbatch_size: 8, seq_len: 128, seed: 0, max_in_flight: 0, schedule: 1f1b,
  validate_every: 25, validation_microbatches: 8, local_snapshot_interval: 10, on_stage_lost: wait, keep_best: false,
  patience: 0, objective: next-token, dpo_beta: 0.1, pairs: 0, held_out_pairs: 0, scoring_steps: [], epochs: 0.0,
  auto_seq_len: false, auto_warmup: false, auto_steps: false, learned_loss: 0.0, max_spike_rollbacks: 0, z_loss: 0.0,
  attention_logit_every: 0, similar_questions: false, earlier_rows: "", earlier_validation: "",
  loss: "", loss_options: {}, loss_hash: "", loss_of_rows: false, columns: [],
}
data: {
  source: stdlib, field: text, tokenizer: bytes, vocab_size: 4096, holdout: 0.05, cache: "", tokenizer_hash: "",
  fingerprint: "", tokenizer_revision: "", encoding: "", format: auto, split_at_marks: true, mix: [], num_ids: 0,
  validation: "", chat_template: "", packing: false, kept_tokens: "", share_mb: 1000.0, ordinary: [], replay: "",
  splits: [], urls_only: false, id_type: auto, earlier_holdout: 0.0, left_out: [], lengthens_rows: false,
  shuffle: true, join_rows: null, round_timeout_s: 3600.0, live_columns: [], has_named_field: false, same_samples: "",
}
data.mix[]: {
  source: "", weight: 1.0, field: null,
}
layout: {
  stages: 4, layers_per_stage: [], replicas: 2, spares: 0, rebalance: true, max_model_share: 0.5, group_sites: true,
  guests_choose_stage: false, reserved_stages: [], holders: 0, majority_cuts: false, lost_lab_wait_s: 3600.0,
  max_replicas: 0, auto_share: false,
}
local: {
  data_parallel: 1, tensor_parallel: 1, tensor_shares: [], sequence_parallel: false, zero_stage: 1, device: auto,
  threads: 1, dtype: model, offload: none, offload_dir: "", activation_checkpointing: false, compile: false,
  deepspeed: {}, ignore_memory_estimate: false, overrides: [], kept_microbatches: 0, expert_parallel: 1,
  context_parallel: 1,
}
local.overrides[]: {
  who: "", data_parallel: null, tensor_parallel: null, tensor_shares: null, sequence_parallel: null, zero_stage: null,
  device: null, threads: null, dtype: null, offload: null, offload_dir: null, activation_checkpointing: null,
  compile: null, deepspeed: null, ignore_memory_estimate: null, expert_parallel: null, context_parallel: null,
}
consensus: {
  liars: 0, check_share: 0.0, allows_fp8: false,
}
codec: {
  name: quantized, forward: int8, backward: int8, block_size: 64, ratio: 16.0, dtype: model, overrides: [],
  calibration_tokens: 0, calibration_steps: [], bits: 0.0, rotate: false, predicted_ids: null, options: {},
  source_hash: "", description: {},
}
codec.overrides[]: {
  who: "", name: null, forward: null, backward: null, block_size: null, ratio: null, dtype: null,
}
averaging: {
  interval: 1, bits: 32, outer_lr: 0.6, outer_momentum: 0.65, growth: 0.0625, flowing: false,
  outer_optimizer: nesterov, outer_options: {}, outer_hash: "", outer_description: {},
}
mesh: {
  direct_links: false,
  profile: local, listen: auto, advertise: auto, invitation_dir: "", participants: [], relay_mbps: 1000.0,
  relay_gb_per_day: 10000.0, joins: false, trusted_decision: "", map_port: false, lan_discovery: false,
  rendezvous: "", preemption_notice: none, preemption_url: "", remove_voters_after_s: 0.0, hosted: false,
  has_ticket: false, contacts: [], stage: -1, relay: "", relays: [], proxy: "", idle_limit_s: 0.0,
  common_start_s: 3600.0, max_idle_s: 0.0, labs: false, hands_over: false, nodes: [],
}
limits: {
  up_mbps: 0.0, gb_per_day: 0.0, hours: "", compute_share: 1.0, disk_gb: 0.0, cards: 0, state_dir: "",
}
emulate: {
  allow: false, up_mbps: 0.0, down_mbps: 0.0, delay_ms: 0.0, jitter_ms: 0.0, tokens_per_s: 0.0, overrides: [],
}
emulate.overrides[]: {
  who: "", up_mbps: null, down_mbps: null, delay_ms: null, jitter_ms: null, tokens_per_s: null,
}
ray: {
  address: "", dashboard: false, object_store_mb: 256, gpus_per_shard: 0.0, cpus_per_shard: 0.0,
  placement_timeout_s: 120.0, resources: {}, label_selector: {}, accelerator_type: "",
}
telemetry: {
  output: outputs, progress: auto, live_page: true, live_page_port: 0, verbose: false, ray_metrics: true,
  wandb: offline, wandb_project: tessera, callbacks: [], prompts: [], eval_tasks: [], eval_every: 1000, eval_limit: 0,
  profile_steps: [], folder_suffix: "", tensorboard: "", mlflow: "", mlflow_experiment: tessera,
}
checkpoint: {
  url: "", interval: 50, keep_last: 3, keep_every_n: 0, keep_hours: 0.0, resume: "", resume_commit: null,
  resume_timeline: null, skip_steps: 0, first_sample: 0, first_timeline: 0, keep_model: false, held_out: "",
  trustees: [], threshold: 0, trustee_timeout_s: 600.0, owner: "", training: "", resume_manifest: "", keepers: 0,
  resumed_best: "", pinned: [], admission: host, admitted: [], club: "", resumed_changes: "", resumed_losses: [],
  resumed_skips: [], continued: [], spared: [], earlier_owners: [], copies: "", applied_choice: "", is_restart: false,
  is_own_folder: false, named: [], keeps_data: false, has_former_defaults: true, unset: [], evaluated_every: 0, from_model: null,
  full_layout: {},
}
serve: {
  only: false, while_training: false, max_context: 0, cache_mb: 1024, max_requests: 64, threads: 0, kept_channels: [],
  listen: auto, require_keys: false, keys_file: "", model_name: "", chat_tokens: 1024, prefix_cache_s: 3600,
  max_drafts: 8, draft_model: "", codec: dense, published: "", versions: [], lan: false, after_training: true,
}
shares: {
  training_weight: 3.0, serving_weight: 1.0, stage_cost: parameters, data_weight: 0.0,
}
public: {
  listen: 'auto:7480', doors: [], min_up_mbps: 0.0, min_tflops: 0.0, max_contributors: 0, accounts: "", page: "",
  install: "", url: "", title: "", description: "", lab: "", contact: "", data: "", license: "", reward: "",
}
