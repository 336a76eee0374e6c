"""Writes the error for an unknown setting, with a guess at what the user meant.

The guess is a renamed setting, the same name in another section, another trainer's name for it, or a similar spelling.

`_NAMES` has the names of other trainers: transformers, TRL, peft, axolotl, nanoGPT, Megatron, DeepSpeed.
"""

from __future__ import annotations

import re
from difflib import SequenceMatcher, get_close_matches

from orchestrator.config.settings import sections, user_settings
from orchestrator.migrations.setting_names import NEW_NAMES

_NAMES = {
    "model.pretrained": "model_name model_name_or_path pretrained_model_name_or_path base_model model_id model_path",
    "model.hidden_size": "n_embd d_model dim hidden_dim embed_dim",
    "model.num_layers": "num_hidden_layers n_layer n_layers depth",
    "model.num_heads": "num_attention_heads n_head n_heads",
    "model.num_kv_heads": "num_key_value_heads n_kv_heads n_kv_head num_query_groups",
    "model.intermediate_size": "ffn_hidden_size d_ff ffn_dim n_inner",
    "model.norm_eps": "rms_norm_eps layer_norm_epsilon layer_norm_eps",
    "model.max_positions": "max_position_embeddings n_positions",
    "model.tie_embeddings": "tie_word_embeddings",
    "model.lora_rank": "lora_r r",
    "model.lora_targets": "target_modules lora_target_modules",
    "optimizer.name": "optim optimizer",
    "optimizer.lr": "learning_rate max_lr peak_lr",
    "optimizer.beta1": "adam_beta1",
    "optimizer.beta2": "adam_beta2",
    "optimizer.eps": "adam_epsilon adam_eps epsilon",
    "optimizer.weight_decay": "wd",
    "optimizer.max_grad_norm": "grad_clip gradient_clipping gradient_clip_val clip_grad clip_grad_norm max_norm",
    "optimizer.schedule": "lr_scheduler lr_scheduler_type lr_schedule lr_decay_style scheduler",
    "optimizer.groups": "param_groups parameter_groups",
    "optimizer.ema": "ema_decay use_ema",
    "optimizer.warmup_steps": "warmup warmup_iters num_warmup_steps lr_warmup_iters lr_warmup_steps",
    "train.steps": "max_steps max_iters num_steps train_steps train_iters total_steps num_training_steps "
    "num_iterations iters",
    "train.epochs": "num_epochs n_epochs max_epochs num_train_epochs",
    "train.dpo_beta": "rl_beta pref_beta",
    "data.validation": "validation_file eval_dataset val_file test_datasets",
    "train.num_microbatches": "gradient_accumulation_steps grad_accum grad_accum_steps accumulate_grad_batches",
    "train.microbatch_size": "batch_size micro_batch_size per_device_train_batch_size train_micro_batch_size_per_gpu "
    "device_batch_size local_batch_size",
    "train.seq_len": "block_size max_length max_seq_len max_seq_length seq_length sequence_len sequence_length "
    "context_length context_size cutoff_len n_ctx",
    "train.validate_every": "eval_steps eval_interval eval_every val_check_interval",
    "train.keep_best": "load_best_model_at_end",
    "train.patience": "early_stopping_patience",
    "train.validation_microbatches": "eval_iters",
    "data.source": "dataset datasets dataset_name dataset_path data_path data_dir data_files train_file path",
    "data.field": "dataset_text_field text_field text_column text_key column",
    "data.tokenizer": "tokenizer_name tokenizer_path",
    "data.holdout": "val_set_size validation_split test_size",
    "layout.stages": "pipeline_parallel_size pipeline_model_parallel_size pipeline_parallel_degree num_stages pp",
    "local.tensor_parallel": "tensor_parallel_size tensor_model_parallel_size tensor_parallel_degree tp",
    "local.expert_parallel": "expert_parallel_size expert_model_parallel_size expert_parallel_degree ep",
    "local.context_parallel": "context_parallel_size context_parallel_degree sequence_parallel_size cp",
    "local.dtype": "precision mixed_precision torch_dtype",
    "local.activation_checkpointing": "gradient_checkpointing",
    "averaging.interval": "local_steps inner_steps sync_every",
    "checkpoint.url": "output_dir out_dir save_dir checkpoint_dir",
    "checkpoint.interval": "save_steps save_interval save_every",
    "checkpoint.keep_last": "save_total_limit keep_latest_k",
    "checkpoint.resume": "resume_from_checkpoint resume_from",
    "telemetry.wandb": "wandb_log wandb_mode",
    "telemetry.tensorboard": "logging_dir tensorboard_dir",
    "telemetry.mlflow": "tracking_uri mlflow_tracking_uri",
}
OTHER_NAMES = {name: key for key, names in _NAMES.items() for name in names.split()}
"""Name without a section -> the setting that means the same."""
_OTHERWISE = {
    "betas": "Set optimizer.beta1 and optimizer.beta2",
    "warmup_ratio": "optimizer.warmup_steps takes a number of steps, and no fraction",
    "min_lr": "optimizer.min_lr_ratio takes a fraction of optimizer.lr",
    "global_batch_size train_batch_size": "A step has train.num_microbatches times train.microbatch_size sequences",
    "validation_split_percentage": "data.holdout takes a fraction, such as 0.05",
    "bf16 fp16 fp8 float8": "local.dtype takes the name of the type to compute with",
    "report_to": "Set telemetry.wandb, telemetry.tensorboard or telemetry.mlflow",
    "load_in_4bit load_in_8bit": "model.frozen takes the type of the frozen weights, such as nf4",
    "train_on_inputs assistant_only_loss completion_only_loss": "Of a conversation, only the answers are learned",
    "rl pref_loss": "train.objective=dpo is the only kind of preference tuning",
    "modules_to_save": "model.trained_tokens trains single rows of the embedding and the head",
}
OTHER_MEANINGS = {name: sentence for names, sentence in _OTHERWISE.items() for name in names.split()}
"""The names of other trainers that no setting stands for, each with what to do instead."""
RENAMED = NEW_NAMES | {
    "model.activation_checkpointing": "local.activation_checkpointing",
    "layout.local_data_parallel": "local.data_parallel",
    "layout.local_tensor_parallel": "local.tensor_parallel",
    "layout.local_tensor_shares": "local.tensor_shares",
    "layout.zero_stage": "local.zero_stage",
    "layout.overrides": "local.overrides",
}
"""Names that a user may know -> the current ones. Configs can have those of `NEW_NAMES`, which were released."""


_AMBIGUOUS = (
    "name",
    "interval",
    "bits",
    "ratio",
    "format",
    "profile",
    "url",
    "threshold",
    "source",
    "output",
    "address",
)
"""These names mean something else in each section."""
MAX_QUOTED = 80
"""Characters of a user's text that an error message repeats."""
MIN_SIMILARITY = 0.75
"""Each word of a key must be this similar, from 0 to 1, to count as a typing error."""


def quoted(value: object) -> str:
    """Return what a user wrote for an error message: short, and on one line."""
    text = str(value)
    text = text if len(text) <= MAX_QUOTED else f"{text[:MAX_QUOTED]}..."
    return text if text.isprintable() else repr(text)


def unknown_setting(key: str) -> str:
    """Return the error message for a key that does not exist."""
    if key in RENAMED:
        return f"{key} is now called {RENAMED[key]}."
    section, _, name = key.rpartition(".")
    name = name.strip().lower().replace("-", "_")
    if section.endswith("]"):  # a setting of the same name elsewhere would change something else
        prefix = f"{section.rpartition('[')[0]}[]."
        fields = [known.removeprefix(prefix) for known in user_settings() if known.startswith(prefix)]
        close = get_close_matches(name, fields, n=1, cutoff=MIN_SIMILARITY)
        advice = f"Did you mean {section}.{close[0]}?" if close else f"Use one of: {', '.join(fields)}."
        return f"Unknown setting {quoted(key)}. {advice}"
    if name in OTHER_MEANINGS:
        return f"Unknown setting {quoted(key)}. {OTHER_MEANINGS[name]}."
    namesakes = [known for known in user_settings() if known.endswith(f".{name}") and "[" not in known]
    namesakes = [] if name in _AMBIGUOUS and section in sections() else namesakes
    nearest = max(namesakes, key=lambda known: SequenceMatcher(None, known, key.lower()).ratio(), default=None)
    # A misspelled section explains the key better than another trainer's name does.
    has_typo = nearest and SequenceMatcher(None, nearest.partition(".")[0], section.lower()).ratio() > 0.7
    meant = nearest if has_typo else OTHER_NAMES.get(name) or nearest or _most_similar(key)
    if not section and name in sections():
        meant = name
    if meant:
        return f"Unknown setting {quoted(key)}. Did you mean {meant}?"
    prefix = f"{section}." if section in sections() else ""
    names = dict.fromkeys(
        known.removeprefix(prefix).split(".")[0] for known in user_settings() if known.startswith(prefix)
    )
    return f"Unknown setting {quoted(key)}. Use one of: {', '.join(names)}."


def _most_similar(key: str) -> str | None:
    """Return the setting or section whose name is like `key`, word by word, or None if there is none."""

    def similarity(known: str) -> float:
        words = [re.split(r"[._-]", name) for name in (key.lower(), known)]
        if len(words[0]) != len(words[1]):
            return float("".join(words[0]) == "".join(words[1]))
        return min(SequenceMatcher(None, *pair).ratio() for pair in zip(*words, strict=True))

    comparable = [known for known in (*user_settings(), *sections()) if known.count(".") == key.count(".")]
    best = max(comparable, key=similarity, default=key)
    return best if comparable and similarity(best) >= MIN_SIMILARITY else None
