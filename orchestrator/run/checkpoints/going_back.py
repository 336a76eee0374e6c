"""Supports a command that resumes from an older checkpoint, or skips samples.

`checkpoint.resume_timeline`, `resume_commit` and `skip_steps` are the command's *choice*. `given_up` warns of the later
checkpoints that the choice leaves behind, and says how to keep them. A choice must take effect only once, so
`follows_choice` tells a repeated command that an earlier start has applied it already.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from actors.run_events.resuming import StepsGivenUp
from checkpoint.catalog import CheckpointState, catalog, checkpoint_ids
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.config.run_config import RunConfig
from orchestrator.migrations.earlier_starts import has_skipped_as
from orchestrator.run.checkpoints.own_training import is_same_training


def given_up(config: RunConfig, asked: CheckpointConfig) -> list[StepsGivenUp]:
    """Return a warning for the newest and for the furthest checkpoint in the run's store that the run leaves behind.

    Args:
        config: with the exact checkpoint to resume from, and the first timeline.
        asked: the settings as the user has given them.
    """
    settings = config.checkpoint
    resumed = settings.resumed
    if resumed is None or not settings.url or not config.site.trains:
        return []
    if asked.resume == asked.url and asked.resume_commit is None:  # newer ones are reported as unusable
        return []
    try:
        store = Store.open(settings.url)
        # A site that rejoins finds checkpoints of the run's own timelines, and loses none of them.
        ids = [id for id in checkpoint_ids(store) if id > resumed and id.timeline < settings.first_timeline]
        later = [entry.id for entry in catalog(store, ids=ids) if entry.state is CheckpointState.GOOD]
    except StoreError:  # claiming the store says what is wrong with it
        return []
    if not later:
        return []
    warnings = []
    for id in dict.fromkeys([later[0], max(later, key=lambda id: id.commit)]):
        steps = f"steps {resumed.commit + 1} to {id.commit}"
        if id.commit <= resumed.commit:
            steps = f"the steps up to {id.commit} of timeline {id.timeline}"
        # Naming the checkpoint also works after this run has saved one, which counts as newer.
        keeping = {"resume": settings.url, "resume_timeline": id.timeline, "resume_commit": id.commit}
        keep = arguments(without_choice(asked) | keeping)
        warnings.append(StepsGivenUp(resumed.commit, id.folder, steps, keep))
    return warnings


def choice_of(settings: CheckpointConfig) -> str:
    """Return the command's choice as shell arguments; empty if it neither goes back nor skips."""
    return arguments({name: getattr(settings, name) for name in without_choice(settings)})


def follows_choice(manifest: Manifest, config: RunConfig) -> bool:
    """Whether an earlier start of this command has written a checkpoint, after it has gone back or skipped."""
    settings = config.checkpoint
    saved = saved_settings(manifest).get("checkpoint", {})
    choice = saved.get("applied_choice")
    is_same = choice == settings.applied_choice if choice else has_skipped_as(saved, settings)
    return is_same and settings.resume == settings.url and is_same_training(manifest, config, but=("train.steps",))


def without_choice(settings: CheckpointConfig) -> dict[str, object]:
    """Return the values that take back a command's choice of a checkpoint, and its skipping of samples."""
    values: dict[str, object] = {}
    if settings.resume_timeline is not None:
        values["resume_timeline"] = "null"
    if settings.resume_commit is not None:
        values["resume_commit"] = "null"
    if settings.skip_steps:
        values["skip_steps"] = 0
    return values


def arguments(values: Mapping[str, object]) -> str:
    """Return settings of the section `checkpoint` as a user would type them into a shell."""
    return shlex.join(f"checkpoint.{key}={value}" for key, value in values.items())
