"""Reads how a run has begun from the section `checkpoint` of releases up to 0.12.0, which recorded less of that."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from checkpoint.config import CheckpointConfig
from checkpoint.format.names import CheckpointId


def has_skipped_as(saved: Mapping[str, Any], settings: CheckpointConfig) -> bool:
    """Return whether a run without `applied_choice` has followed these settings. Only a skip has left a trace."""
    is_same_skip = bool(settings.skip_steps) and saved.get("skip_steps") == settings.skip_steps
    return is_same_skip and settings.resume_commit in (None, saved.get("resume_commit"))


def resumed_in_own_store(saved: Mapping[str, Any]) -> CheckpointId | None:
    """Return the checkpoint of its own store with which a run began. Without `continued`, that is all it recorded."""
    if saved.get("resume_commit") is None or saved.get("resume") != saved.get("url"):
        return None
    return CheckpointId(saved.get("resume_timeline") or 0, saved["resume_commit"])


def with_uncounted_skips(sample: int, commit: int, settings: CheckpointConfig) -> int:
    """Return a run's first sample after a switch of cuts whose skips were signed as steps, and not as samples."""
    return sample + sum(samples for step, samples in settings.skips_before if step >= commit)
