"""Finds the settings that cannot take effect beside the others. Such configs run, so these are warnings.

A setting counts as given if it differs from its default.

There is one function for each section of the config. `if_given(config, reason, *keys)` yields a `SettingNotApplied` for
each of the keys that is given, which the start of a run prints.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Iterator

from actors.run_events.settings import SettingNotApplied
from orchestrator.config.custom_schedule import unused_arguments
from orchestrator.config.decided import is_decided
from orchestrator.config.extension import CONFIG_EXTENSIONS, if_given
from orchestrator.config.fine_tuning import warmup_steps
from orchestrator.config.local_checks import variants
from orchestrator.config.rotary import FROM_A_LENGTH
from orchestrator.config.run_config import RunConfig
from orchestrator.config.unset import RANKS
from orchestrator.data.config import STANDARD_LIBRARY
from orchestrator.environment.output.shareable import shareable
from orchestrator.run.preparation.config_notes import unused_in_config
from sharding.architecture import ALL_LINEAR
from sharding.codecs.formats import UNCALIBRATED_RATIO, codec_method, sent_channels
from sharding.parts import PartError, is_custom
from sharding.plan.optimizer_traits import traits

Notes = Iterator[SettingNotApplied]


def unused_settings(config: RunConfig) -> Notes:
    """Yield each given setting that has no effect, or only that of another value."""
    extensions = CONFIG_EXTENSIONS.all()
    taken_over = {key for extension in extensions for key in extension.own_settings(config)}
    yield from (note for note in _unused_in_core(config) if note.setting not in taken_over)
    for extension in extensions:
        yield from extension.unused_settings(config)


def _unused_in_core(config: RunConfig) -> Notes:
    if config.site.trains:  # `tessera serve` takes the config of the training as it is
        for section in (_model, _optimizer, _train, _data, _layout, _codec, _averaging, _checkpoint, _local):
            yield from section(config)
        yield from unused_in_config(config)
    for section in (_mesh, _telemetry):
        yield from section(config)


def is_of_run(key: str) -> bool:
    """Whether the owner of a run chooses a setting for all, so that those who join need not hear of it."""
    return is_decided(key) or key.startswith(("data.", "checkpoint."))


def unused_by_command(command: str, config: RunConfig, *, starts_cluster: bool) -> Notes:
    """Yield each given setting that a command has no use for. `starts_cluster`: it starts Ray itself."""
    if command == "reference":
        reason = "`tessera reference` trains in one process, without participants"
        yield from if_given(
            config, reason, "faults", "churn", "consensus.liars", "checkpoint.url", "telemetry.profile_steps"
        )
    elif not starts_cluster:
        reason = "the run uses a Ray cluster that is there already"
        yield from if_given(config, reason, "ray.dashboard", "ray.object_store_mb")


def _model(config: RunConfig) -> Notes:
    model = config.model
    if not model.lora_rank:
        reason = "model.lora_rank=0 trains all weights, and no adapters"
        yield from if_given(config, reason, "model.lora_alpha")
        if not (model.generic and model.lora_targets == [ALL_LINEAR]):  # that is the default of some architectures
            yield from if_given(config, reason, "model.lora_targets")
    if model.is_pretrained:  # its config.json has given these
        return
    reason = f"model.rope_scaling is {model.rope_scaling}"
    if model.rope_scaling == "none":
        yield from if_given(config, reason, "model.rope_factor")
    if model.rope_scaling not in FROM_A_LENGTH:
        yield from if_given(config, reason, "model.rope_original_positions")
    if model.rope_scaling != "llama3":
        yield from if_given(config, reason, "model.rope_low_freq_factor", "model.rope_high_freq_factor")


def _optimizer(config: RunConfig) -> Notes:
    optimizer = config.optimizer
    if optimizer.schedule == "constant":
        yield from if_given(config, "optimizer.schedule=constant never decays", "optimizer.min_lr_ratio")
    if is_custom("schedule", optimizer.schedule):
        with contextlib.suppress(PartError):  # only the launcher needs the function
            keys = [f"optimizer.{name}" for name in unused_arguments(optimizer)]
            if config.model.is_pretrained and optimizer.warmup_steps == warmup_steps(config.train.steps):
                keys = [key for key in keys if key != "optimizer.warmup_steps"]  # that is the default here
            yield from if_given(config, f"the schedule {optimizer.schedule!r} has no argument of that name", *keys)
    if is_custom("optimizer", optimizer.name):  # only a trial shows what it uses
        return
    optimizer_traits = traits(optimizer)
    reason = f"optimizer.name={optimizer.name} does not use it"
    if optimizer_traits.is_adaptive:
        yield from if_given(config, reason, "optimizer.momentum")
    else:
        yield from if_given(config, reason, "optimizer.beta1", "optimizer.beta2", "optimizer.eps")
    if not optimizer_traits.orthogonalizes:
        yield from if_given(config, reason, "optimizer.muon_momentum")
    if config.model.lora_rank and not config.model.trained_tokens:
        yield from if_given(config, "LoRA does not train the embedding", "optimizer.embedding_lr_ratio")


def _codec(config: RunConfig) -> Notes:
    """Yield the codec's settings that no boundary uses. A custom codec may use all: built-in ones round for it."""
    codec = config.codec
    model = config.model
    if codec.custom_name:
        return
    boundaries = [codec.at(number) for number in range(config.layout.stages - 1)] or [codec]
    methods = [codec_method(boundary.name) for boundary in boundaries]
    reason = f"codec.name={codec.name} does not use it"
    if not any(method.has_code_types for method in methods):
        yield from if_given(config, reason, "codec.forward", "codec.backward", "codec.block_size")
    if not any(method.sends_all_values for method in methods):
        yield from if_given(config, reason, "codec.dtype")
    ratios = [boundary.ratio for boundary, method in zip(boundaries, methods, strict=True) if method.has_ratio]
    has_own_ratio = not (model.is_pretrained and codec.ratio == UNCALIBRATED_RATIO)  # that is a fine-tuning's default
    if has_own_ratio and (not ratios or codec.even_bits):
        yield from if_given(config, "codec.bits takes its place" if ratios else reason, "codec.ratio")
    if not ratios:
        keys = ("codec.bits", "codec.rotate", "codec.predicted_ids", "codec.calibration_tokens")
        yield from if_given(config, reason, *keys)
        return
    if not model.is_pretrained or codec.even_bits or max(ratios) <= UNCALIBRATED_RATIO:
        yield from if_given(config, "this run calibrates nothing", "codec.calibration_tokens")
    sends_all_channels = sent_channels(model.boundary_width, min(ratios)) == model.boundary_width
    if model.is_pretrained or not sends_all_channels:
        yield from if_given(config, "it needs a new model and a ratio up to 6", "codec.rotate", "codec.predicted_ids")


def _train(config: RunConfig) -> Notes:
    train = config.train
    if not train.has_pairs:
        yield from if_given(config, "it needs train.objective=dpo", "train.dpo_beta", "train.pairs")
    if not (train.validate_every or train.teaches or train.has_pairs or config.codec_steps.calibrating):
        yield from if_given(config, "train.validate_every=0 never validates", "train.validation_microbatches")
    recomputes = all(local.recomputes for local in variants(config.local).values())
    if recomputes and train.schedule == "zero-bubble":
        reason = "no weight gradient can wait unless local.activation_checkpointing=false"
        yield SettingNotApplied.of("train.schedule", train.schedule, reason, "1f1b")


def _data(config: RunConfig) -> Notes:
    data = config.data
    if data.tokenizer != "bpe":
        yield from if_given(config, "only data.tokenizer=bpe trains a vocabulary", "data.vocab_size")
    if data.tokenizer in ("bytes", "bpe") and not config.model.is_pretrained:
        yield from if_given(config, f"data.tokenizer={data.tokenizer} is not from the Hub", "data.tokenizer_revision")
    has_other_sources = data.mix or data.validation or data.ordinary or data.replay
    if data.source == STANDARD_LIBRARY and not has_other_sources:
        reason = f"data.source={STANDARD_LIBRARY} reads none of your files"
        yield from if_given(config, reason, "data.field", "data.encoding", "data.format", "data.id_type")
    if config.train.teaches:
        yield from if_given(config, "train.objective=teach learns all rows", "data.holdout")
        weights = [entry.weight for entry in data.mix]
        if len(set(weights)) > 1:
            yield SettingNotApplied.of("data.mix[].weight", weights, "train.objective=teach learns all rows alike")
    elif data.validation:
        yield from if_given(config, "data.validation is set, so nothing is held out", "data.holdout")
    yield from if_given(config, "it is for clubs", "data.share_mb", "shares.data_weight")


def _layout(config: RunConfig) -> Notes:
    layout = config.layout
    yield from if_given(config, "only a run with layout.reserved_stages has holders", "layout.holders")
    if not config.site.starts_all:
        yield from if_given(config, "only a run that starts all its participants itself starts spares", "layout.spares")
        yield from if_given(config, "this run grows by those who join it", "layout.max_replicas")
    elif config.faults or config.churn:
        yield from if_given(config, "only `faults` and `churn` decide who is in this run", "layout.max_replicas")
    elif layout.max_replicas > (most := max(layout.replicas, config.train.num_microbatches)):
        reason = f"a step has only {config.train.num_microbatches} microbatches to share"
        yield SettingNotApplied.of("layout.max_replicas", layout.max_replicas, reason, most)
    if layout.stages == 1 and layout.max_model_share < 1:
        reason = "with layout.stages=1 each participant holds the whole model"
        yield from if_given(config, reason, "layout.max_model_share")
    if layout.stages == 1 and config.consensus.check_share:  # 0 also ends the checks of the average's parts
        yield from if_given(config, "only a neighbouring stage can have a pass checked", "consensus.check_share")


def _averaging(config: RunConfig) -> Notes:
    averaging = config.averaging
    if not averaging.has_local_steps:
        names = ("outer_optimizer", "outer_lr", "outer_momentum", "growth")
        reason = "averaging.interval=1 takes no local steps"
        yield from if_given(config, reason, *(f"averaging.{name}" for name in names))


def _checkpoint(config: RunConfig) -> Notes:
    store = config.checkpoint
    if not store.keep_every_n:
        yield from if_given(config, "it is for those that checkpoint.keep_every_n keeps", "checkpoint.keep_hours")
    elif (every := math.lcm(store.keep_every_n, store.interval)) not in (store.keep_every_n, store.interval):
        reason = f"only multiples of checkpoint.interval={store.interval} are written"
        yield SettingNotApplied.of("checkpoint.keep_every_n", store.keep_every_n, reason, every)
    if not (store.is_sealed or store.resume) and config.site.starts_all:
        yield from if_given(config, "there are no checkpoint.trustees", "checkpoint.trustee_timeout_s")


def _local(config: RunConfig) -> Notes:
    """Yield the common settings of `local` that no participant uses, and overrides that their own ones do not use."""
    by_prefix = variants(config.local)
    # The first variant is the common section, and the others are its overrides, in order.
    for number, (prefix, local) in enumerate(by_prefix.items()):
        users = [local] if number else list(by_prefix.values())
        written = config.local.overrides[number - 1] if number else local
        if written.sequence_parallel and all(user.tensor_parallel == 1 for user in users):
            yield SettingNotApplied.of(f"{prefix}.sequence_parallel", True, "it needs tensor_parallel=2 or more")
        if written.offload_dir and all(user.offload != "disk" for user in users):
            yield SettingNotApplied.of(f"{prefix}.offload_dir", shareable(local.offload_dir), "it needs offload=disk")
        has_one_rank = all(user.copies == 1 and user.offload == "none" for user in users)
        if written.zero_stage in (2, 3) and has_one_rank and RANKS not in config.checkpoint.unset:
            reason = "data_parallel=1 leaves nothing to split"
            yield SettingNotApplied.of(f"{prefix}.zero_stage", local.zero_stage, reason)
        if written.dtype == "fp8" and not config.trains:
            yield SettingNotApplied.of(f"{prefix}.dtype", "fp8", "only training multiplies in FP8", "bf16")
        dtype = config.model.dtype if local.dtype == "model" else local.dtype
        if written.zero_stage == 0 and dtype in ("bf16", "fp8"):
            yield SettingNotApplied.of(f"{prefix}.zero_stage", 0, "bf16 needs its fp32 master weights", 2)


def _mesh(config: RunConfig) -> Notes:
    mesh = config.mesh
    if mesh.preemption_notice == "none":
        yield from if_given(config, "mesh.preemption_notice names no cloud", "mesh.preemption_url")
    if not mesh.relay_mbps and mesh.relay_gb_per_day:
        yield from if_given(config, "mesh.relay_mbps=0 relays nothing", "mesh.relay_gb_per_day")
    if config.site.manages:
        yield from if_given(config, "it is for `tessera join`", "mesh.stage")
    if not config.site.returns:
        yield from if_given(config, "it is for `tessera join` and `tessera host`", "mesh.map_port")
    yield from if_given(config, "it is for the members of a club", "limits.disk_gb", "limits.state_dir", "serve.lan")
    yield from if_given(config, "it is for the contributors of an open run", "limits.cards")


def _telemetry(config: RunConfig) -> Notes:
    telemetry = config.telemetry
    if not telemetry.live_page:
        yield from if_given(config, "telemetry.live_page is off", "telemetry.live_page_port")
    if telemetry.wandb == "disabled" and telemetry.wandb_project != os.environ.get("WANDB_PROJECT"):
        yield from if_given(config, "telemetry.wandb is disabled", "telemetry.wandb_project")
    if not telemetry.mlflow and telemetry.mlflow_experiment != os.environ.get("MLFLOW_EXPERIMENT_NAME"):
        yield from if_given(config, "there is no telemetry.mlflow", "telemetry.mlflow_experiment")
    if not telemetry.eval_tasks:
        yield from if_given(config, "there are no telemetry.eval_tasks", "telemetry.eval_every", "telemetry.eval_limit")
