"""Chooses how a leader treats lost stages, by the kind of run.

An extension may bring its own policy. Otherwise it is `ReturningStages` where machines are expected back,
`ReplacedStages` on a Ray cluster, whose driver starts newcomers, and `LostStageWatch` anywhere else.
"""

from __future__ import annotations

from collections.abc import Callable

from actors.steps.recovery.lost_stage import LostStageWatch, ReplacedStages
from actors.steps.recovery.replaced_stages import replaces_stages
from actors.steps.recovery.returning_stages import ReturningStages
from actors.steps.shared.step_state import StepContext
from sharding.extensions import Hook

_OTHER_WATCH: Hook[Callable[[StepContext], LostStageWatch | None]] = Hook(
    "actors.steps", "step_hooks", "lost_stage_watch"
)


def lost_stage_watch(context: StepContext) -> LostStageWatch:
    """Return the policy that suits a run."""
    for make in _OTHER_WATCH.all():
        if (watch := make(context)) is not None:
            return watch
    if context.awaits_stages:
        return ReturningStages(context)
    return ReplacedStages(context) if replaces_stages(context) else LostStageWatch(context)
