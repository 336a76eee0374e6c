"""Chooses the default of `model.dropout`, and refuses the settings with which dropout cannot work.

`model.dropout` is only a switch. The rates come from the model's own config.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from orchestrator.config.invitation import ticket_settings
from orchestrator.config.local_checks import variants
from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.config import ModelConfig
from sharding.extensions import Hook

_DROPOUT_PROBLEM: Hook[Callable[[ModelConfig], str]] = Hook("sharding", "dropout_trial", "dropout_problem")
"""Tries the dropout of a model of transformers, and returns why it cannot take effect; mostly an empty text."""


def dropout_defaults(config: RunConfig, given: Collection[str]) -> dict[str, object]:
    """Turn the rates of a model's config on, unless the user or the run's invitation has them off."""
    try:
        if not config.model.dropout_rates:
            return {}
    except ValueError as error:  # a damaged description; defaults are chosen before the checks
        raise ConfigError(str(error)) from None
    invited = ticket_settings(config)
    is_on = config.model.dropout if "model.dropout" in given else invited.get("model.dropout", not invited)
    # A stored run without dropout has signed a rate of 0, so its sites have to come to that again.
    return {"model.dropout": True} if is_on else {"model.attention_dropout": 0.0}


def check_dropout(config: RunConfig) -> None:
    """Raise ConfigError if a model's dropout cannot take effect. It tries a model of transformers."""
    model = config.model
    if not (model.has_dropout and config.trains):
        return
    for key, local in variants(config.local).items():
        if local.compile is True:
            raise ConfigError(f"{key}.compile=true cannot compile blocks that have dropout. Leave it out.")
    if model.generic is None:
        return
    dropout_problem = _DROPOUT_PROBLEM.require("model.dropout")
    if problem := dropout_problem(model):
        rates = ", ".join(f"{name}={rate:g}" for name, rate in model.dropout_rates.items())
        raise ConfigError(f"This model's config has {rates}, but {problem}. Set model.dropout=false.")
