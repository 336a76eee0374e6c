"""Numbers the eras of a training that has gone on as another run, so that one report can have the steps of both.

An *era* counts the rollbacks of one run, from 0. A training may go on as a new run, after a restart or with another
*cut* of the model into stages. The new run's eras begin at 0 again, so the report adds an offset to them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from sharding.extensions import Hook

_CONTINUES_CUT: Hook[Callable[[Mapping[str, Any]], bool]] = Hook("orchestrator", "config_hooks", "continues_cut")


def first_era(settings: Mapping[str, Any]) -> int:
    """Return the offset of the eras of a run, given its settings by section.

    With the offset, the run's steps replace those that an earlier cut has given up, as after a rollback. It is 0 for
    all other runs.
    """
    checkpoint = settings.get("checkpoint", {})
    is_continued = checkpoint.get("is_restart") or any(continues(settings) for continues in _CONTINUES_CUT.all())
    return int(checkpoint["first_timeline"]) if is_continued else 0
