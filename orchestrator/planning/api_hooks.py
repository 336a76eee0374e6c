"""Carries out `tessera.plan` in its child process. Other calls import this module too, but not the planner."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.files import plain


def plan(
    config: RunConfig, participants: str, tokens: float, trial: str, arguments: Sequence[str], given: Collection[str]
) -> object:
    """Return the plan as plain values. `given` has the keys of the settings that the user has chosen."""
    from orchestrator.planning.planner import make_plan, plan_json
    from orchestrator.planning.trial.prices import with_trial

    return plain(plan_json(make_plan(with_trial(config, trial), participants, tokens, arguments, given)))
