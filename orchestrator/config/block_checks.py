"""Refuses what a model's custom block cannot do. Some of that is known only once the block is measured."""

from __future__ import annotations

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
    shorter = {"model.mask_documents": model.mask_documents, "Serving": config.serve.answers}
    for what, is_asked in shorter.items():
        if is_asked and not described.takes_any_length:
            raise ConfigError(
                f"{what} needs texts of any length, and {block} fails on fewer than train.seq_len tokens."
            )
