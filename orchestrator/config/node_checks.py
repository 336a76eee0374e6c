"""Checks the settings that choose a run's Ray nodes."""

from __future__ import annotations

import math
import re

from orchestrator.config.run_config import ConfigError, RunConfig

_VALUE = "[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?"
_KEY = re.compile(rf"(?:[A-Za-z0-9.-]{{1,253}}/)?{_VALUE}")
_SELECTOR = re.compile(rf"!?(?:{_VALUE}|in\({_VALUE}(?:, ?{_VALUE})*\))")
"""Ray's syntax. Its own check would cost every command the import of Ray."""
_OWN_SETTINGS = {"CPU": "ray.cpus_per_shard", "GPU": "ray.gpus_per_shard"}


def check_nodes(config: RunConfig) -> None:
    """Raise ConfigError for a choice of nodes that Ray cannot follow."""
    for name, amount in config.ray.resources.items():
        if name in _OWN_SETTINGS:
            raise ConfigError(f"ray.resources is for custom resources. For {name}, set {_OWN_SETTINGS[name]}.")
        if isinstance(amount, bool) or not isinstance(amount, int | float) or not 0.0001 <= amount < math.inf:
            raise ConfigError(f"ray.resources: {name} needs a number of at least 0.0001, not {amount!r}.")
    for key, selector in config.ray.label_selector.items():
        if not _KEY.fullmatch(str(key)):
            raise ConfigError(f"ray.label_selector: {key!r} cannot be the name of a label.")
        if type(selector) not in (str, int) or not _SELECTOR.fullmatch(str(selector)):
            raise ConfigError(
                f'ray.label_selector: {key} needs a text such as "a", "!a", "in(a,b)" or "!in(a,b)", not {selector!r}.'
            )
