"""The worths of the study's trainings."""

from __future__ import annotations

from collections.abc import Mapping

from orchestrator.planning.trial.arms import Role
from orchestrator.planning.trial.results import Results, Trained


def figures_of(trial: Results, others: Mapping[str, Trained]) -> dict[str, float]:
    """Return each worth that can be read. One below the smallest plain model has that model's size."""
    named = {
        "worth_share": trial.of(Role.BOUNDARIES),
        "worth_share_whole": trial.of(Role.ROUNDS),
        "worth_share_frozen": trial.of(Role.FROZEN),
    }
    for name, trained in others.items():
        short = name.removesuffix(f"-in-{trial.scale.stages}-stages")
        named[f"worth_share_{short.replace('-', '_')}"] = trained
    found = {name: worth.share for name, trained in named.items() if (worth := trial.worth(trained))}
    found["last_stage_share"] = trial.size(trial.of(Role.LAST_STAGE))
    if trial.rounds_factor is not None:
        found["rounds_token_factor"] = trial.rounds_factor
    return found
