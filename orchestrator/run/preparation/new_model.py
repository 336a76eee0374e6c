"""Formats the lines that a run prints at its start about a new model whose architecture `model.config` describes."""

from __future__ import annotations

from collections.abc import Iterator

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.telemetry.format.architecture import architecture_lines
from orchestrator.telemetry.format.text import count
from sharding.plan.presets import parameter_count


def new_model_lines(config: RunConfig) -> Iterator[str]:
    """Yield what is trained; nothing for any other model."""
    model = config.model
    if model.generic is None or model.is_pretrained or not config.site.trains:
        return
    yield (
        f"The model is a new {model.generic.class_name} of {count(parameter_count(model))} parameters, for text only "
        "and with a head that is not tied to its embedding."
    )
    yield from architecture_lines(model)


def vocabulary_lines(config: RunConfig, ids: int) -> Iterator[str]:
    """Yield a warning if a tokenizer with this many ids leaves most of the model's unused. Raises ConfigError."""
    rows = config.model.vocab_size
    sizes = f"data.tokenizer={config.data.tokenizer} has {ids:,} ids, and the model {rows:,}"
    remedy = "name the model's own tokenizer, or set model.vocab_size=0 to fit the model to this one"
    if ids > rows:
        raise ConfigError(f"{sizes}: {remedy}.")
    if 2 * ids <= rows:
        yield f"Warning: {sizes}, most of which are never used: {remedy}."
