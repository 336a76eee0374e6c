"""Numbers the eras of a training that has gone on as another run, so that one report can have the steps of both."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from sharding.extensions import Hook

_CONTINUES_CUT: Hook[Callable[[Mapping[str, Any]], bool]] = Hook("orchestrator", "config_hooks", "continues_cut")


def first_era(settings: Mapping[str, Any]) -> int:
    """Return what a report adds to the eras of a run with these settings, by section.

    So its steps replace those that an earlier cut has given up, as after a rollback. It is 0 for all other runs.
    """
    checkpoint = settings.get("checkpoint", {})
    is_continued = checkpoint.get("is_restart") or any(continues(settings) for continues in _CONTINUES_CUT.all())
    return int(checkpoint["first_timeline"]) if is_continued else 0
