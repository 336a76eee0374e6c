"""Loads configs with values that only a run resolves, for tests that begin in the middle of a run's start."""

from collections.abc import Mapping, Sequence
from typing import Any

from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.config.settings import resolved_keys


def load_resolved(
    path: str | Sequence[str] | None = None,
    arguments: Sequence[str] = (),
    *,
    stored: Sequence[Mapping[str, Any]] = (),
    **options: Any,
) -> RunConfig:
    """Like `load`, but arguments such as `data.fingerprint=f` count as if a ticket had them."""
    resolved = {}
    written = []
    for argument in arguments:
        key, _, value = argument.partition("=")
        if key in resolved_keys():
            resolved[key] = value.strip("'")
        else:
            written.append(argument)
    return load(path, written, stored=[*stored, resolved], **options)
