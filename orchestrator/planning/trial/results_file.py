"""Reads the trial.json that a user gives to `tessera plan`."""

from __future__ import annotations

import json

from pydantic import TypeAdapter

from checkpoint.storage.user_folders import absolute_path
from orchestrator.config.run_config import ConfigError
from orchestrator.planning.trial.arms import Role
from orchestrator.planning.trial.results import FORMAT, Results
from orchestrator.planning.trial.scale import MOST_REPLICAS, MOST_STAGES

NAME = "trial.json"
MOST_BYTES = 1 << 20
MOST_LOSS = 1e6
MOST_STEPS = 1_000_000
NEEDED = {Role.PLAIN, Role.RESEEDED, Role.LAST_STAGE, Role.BOUNDARIES}


def read_results(place: str) -> Results:
    """Return the results in a trial's folder, or in its file. Raises ConfigError."""
    path = absolute_path(place, "--trial")
    try:
        if path.is_dir():
            path /= NAME
        with path.open("rb") as file:
            stored = json.loads(file.read(MOST_BYTES))
        results = TypeAdapter(Results).validate_python(stored)
        if stored.get("schema") == FORMAT and _is_whole(results):
            return results
    except OSError as error:
        raise ConfigError(f"--trial: {path} cannot be read: {error.strerror}.") from None
    except ValueError, RecursionError:
        pass
    raise ConfigError(f"--trial: {path} is not the {NAME} of a finished `tessera trial` (format {FORMAT}).")


def _is_whole(results: Results) -> bool:
    return (
        2 <= results.scale.stages <= MOST_STAGES
        and 1 <= results.scale.replicas <= MOST_REPLICAS
        and 1 <= results.scale.steps <= MOST_STEPS
        and all(map(_has_trainings, (results, *map(results.of_candidate, results.compared[1:]))))
    )


def _has_trainings(results: Results) -> bool:
    return (
        bool(results.settings)
        and {trained.role for trained in results.trainings} >= NEEDED
        and all(trained.parameters > 0 and 0 <= (trained.loss or 0) < MOST_LOSS for trained in results.trainings)
    )
