"""Refuses settings that cannot work with a custom block, the user's own layer class (`model.block`).

`checks.check` calls `check_block`. Some limits are known only once the block has been *measured*, that is, imported and
tried. Until then `model.custom` is None, and those checks are skipped.
"""

from __future__ import annotations

from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.plan.presets import layer_adapters


def check_block(config: RunConfig) -> None:
    """Raise ConfigError for a setting that the custom block does not allow."""
    model = config.model
    if not model.block:
        return
    block = f"the block {model.block!r}"
    if model.frozen != "model":
        raise ConfigError(f"model.frozen={model.frozen} cannot round the weights of {block}. Leave it out.")
    if (described := model.custom) is None:
        return
    if model.lora_rank and not any(layer_adapters(model)):
        raise ConfigError(
            f"LoRA finds none of model.lora_targets in {block}: it adapts only an Attention or a FeedForward of "
            "tessera.nn that the block leaves unchanged."
        )
    if config.train.attention_logit_every and not any(kind.has_attention for kind in described.kinds):
        raise ConfigError(f"train.attention_logit_every measures tessera.nn.Attention, which {block} does not have.")
    if model.mask_documents:
        check_any_length(config, block, "model.mask_documents")
    for extension in CONFIG_EXTENSIONS.all():
        extension.check_block(config, block)


def check_any_length(config: RunConfig, block: str, purpose: str) -> None:
    """Raise ConfigError if a measured block fails on short texts, which `purpose` needs."""
    if config.model.custom is not None and not config.model.custom.takes_any_length:
        raise ConfigError(f"{purpose} needs texts of any length, and {block} fails on fewer than train.seq_len tokens.")
