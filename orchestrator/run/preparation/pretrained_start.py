"""The start of a run from a pretrained model: pins its files, fetches them, and says what will be trained.

To *pin* is to record the hashes of the weights' files in `model.pretrained_hash`, so that every participant, and every
resume, gets the same weights. An *adapter* is a set of LoRA weights that the run continues.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

from rich.console import Console

from orchestrator.artifacts.saved.pretrained_folders import remember_folder
from orchestrator.artifacts.saved.whole_download import download_model
from orchestrator.config.extension import CONFIG_EXTENSIONS, kind_of_run
from orchestrator.config.local_checks import variants
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.telemetry.format.architecture import architecture_lines
from orchestrator.telemetry.format.text import count
from sharding.config import ModelConfig
from sharding.packages import NO_TORCHAO, has_torchao
from sharding.plan.frozen_sizes import BYTES_PER_PARAMETER
from sharding.plan.presets import (
    adapted_matrices,
    layer_adapters,
    parameter_count,
)
from sharding.pretrained.adapters import Adapter
from sharding.pretrained.files import WeightFiles
from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.published import NO_BITSANDBYTES, has_bitsandbytes

LOSS_COSTS = {
    "bf16": "That costs no loss if the model is published in bf16, as most are.",
    "int8": "On SmolLM2-360M and SmolLM2-1.7B, that changed the validation loss by less than 0.5 %.",
    "int6": "That raised the loss of SmolLM2-1.7B by 0.2 %, as int8 did.",
    "nf4": "That raised the loss of SmolLM2-1.7B by 16 %, and of SmolLM2-360M by 4 to 6 %, where int8 cost nothing.",
}
"""What each type of frozen weights costs in loss. `scripts/bench large --only frozen_losses` and
`scripts/bench finetune --only gain_kept` measure that."""


def pinned(config: RunConfig) -> RunConfig:
    """Return the config with the hashes of the model's files, unless it has them. Raises ConfigError."""
    model = config.model
    if model.adapter_hash and (config.checkpoint.resume_commit or _resumes(config)):  # the checkpoint has newer values
        model = dataclasses.replace(model, adapter="")
        config = dataclasses.replace(config, model=model)
    elif model.adapter_hash:
        _check_adapter(model)
    if model.pretrained_hash and config.site.starts_all and not (model.pretrained or config.checkpoint.resume):
        raise ConfigError("model.pretrained_hash needs model.pretrained: a name on the Hub, or a model's folder.")
    if not model.pretrained or model.pretrained_hash:
        remember_folder(model)
        return config
    try:
        hashes = WeightFiles.of(model.pretrained, model.revision).pin()
    except PretrainedError as error:
        raise ConfigError(f"model.pretrained: {error}") from None
    model = dataclasses.replace(model, pretrained_hash=hashes)
    remember_folder(model)
    return dataclasses.replace(config, model=model)


def check_libraries(config: RunConfig) -> None:
    """Raise ConfigError if this machine could not compute with the run's frozen weights, or in its type."""
    if config.model.frozen == "nf4" and not has_bitsandbytes():
        raise ConfigError(NO_BITSANDBYTES)
    in_fp8 = any(local.dtype == "fp8" for local in variants(config.local).values())
    if in_fp8 and config.trains and not has_torchao():
        raise ConfigError(NO_TORCHAO)


def fetch_weights(config: RunConfig, console: Console | None = None) -> None:
    """Download all weights with a progress bar, for a run whose stages are all on this machine. Raises ConfigError."""
    model = config.model
    if model.pretrained:
        try:
            download_model(model, console)
        except PretrainedError as error:
            raise ConfigError(f"model.pretrained: {error}") from None


def _resumes(config: RunConfig) -> bool:
    return config.checkpoint.resume not in ("", config.checkpoint.url)  # a run's own store may still be empty


def _check_adapter(model: ModelConfig) -> None:
    """Raise ValueError unless this machine has the adapter that the run continues, and it fits the model."""
    adapter = Adapter(model.adapter) if model.adapter else None
    if adapter is None or adapter.hash != model.adapter_hash:
        raise ConfigError("This run continues an adapter. Get its folder from the owner, and name it in model.adapter.")
    adapter.check_fits(model)


def frozen_lines(model: ModelConfig) -> Iterator[str]:
    """Yield what the choice of `model.frozen` saves, and what it costs in loss."""
    published = f"Its weights are published in {model.published_format}"
    if model.published_4bit:
        yield f"Its weights are published in 4 bits ({model.published_4bit}). They are not rounded again."
    elif model.frozen == "published":
        how = "are widened to fp32, since few values share a scale" if model.published_bytes == 4 else "stay so"
        yield f"{published}, and {how}: {model.published_bytes:.2f} bytes each."
    elif model.frozen == "model" and model.published_format:
        yield f"{published}, and are widened to the type that is computed with."
    elif model.frozen != "model":
        size = BYTES_PER_PARAMETER[model.frozen]
        yield f"The frozen weights are held in {model.frozen}, {size:.2f} bytes each. {LOSS_COSTS[model.frozen]}"


def start_lines(config: RunConfig) -> Iterator[str]:
    """Yield what a user should know about the pretrained model before the run; nothing without one."""
    model = config.model
    if not model.is_pretrained:
        return
    adapters = sum(layer_adapters(model))
    tied_head = model.vocab_size * model.hidden_size if model.tie_embeddings else 0
    published = parameter_count(model) - adapters - tied_head  # a published model stores a tied head only once
    name = f"{model.pretrained} at {model.revision[:8]}" if model.revision else model.pretrained
    name = name if model.pretrained else "a pretrained one that this machine does not have"
    trained = "All are trained"
    if adapters:
        is_plain = not (kind_of_run(config).speaks_of_settings or config.telemetry.verbose)
        where = "further ones" if is_plain else f"beside {', '.join(adapted_matrices(model))}"
        trained = f"They are frozen; LoRA of rank {model.lora_rank} trains {count(adapters)} {where}"
    begins = kind_of_run(config).start_phrase
    yield f"{begins} {name}, {count(published)} parameters. {trained}, at a rate of {config.optimizer.lr:g}."
    if model.adapter:
        yield f"It continues the adapter {model.adapter}, with its rank, targets and alpha={model.lora_alpha:g}."
    yield from architecture_lines(model)
    yield from frozen_lines(model)
    if model.tie_embeddings and not adapters:
        yield (
            "Its embedding and its head are tied. They are untied and trained apart, so the result has "
            f"{count(parameter_count(model))} parameters. With model.lora_rank they stay tied."
        )
    if steps := len(config.codec_steps.calibrating):
        yield (
            f"The codec is calibrated with the run's data: that takes {steps} more step{'s' if steps > 1 else ''} "
            "before the first update. A run that resumes repeats that only with other boundaries or data."
        )
    if 0 < model.max_positions < config.train.seq_len:
        yield f"train.seq_len={config.train.seq_len} is more than the {model.max_positions} tokens that it is made for."


def switch_lines(config: RunConfig) -> Iterator[str]:
    """Yield what it means for the run that the model's positions depend on the length of a text."""
    if (switch := config.model.length_switch) is None:
        return
    why = f"Beyond {switch.length:,} tokens, this model changes the positions of all tokens of a text"
    if config.site.trains and config.train.seq_len > switch.length:
        yield f"{why}. A short conversation gets those, too, if its microbatch has a longer one."
    for extension in CONFIG_EXTENSIONS.all():
        yield from extension.length_switch_notes(config, why)
