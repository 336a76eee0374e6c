"""A participant's part in saving a commit, without a store."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.recovery.checkpoint_messages import CheckpointAnnounced, PartWritten, StageComplete
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.shared.effects import CommitCheckpoint, FinalizeStage, SavePart
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.recovery.giving import update
from tests.actors.steps.support.parts import STEP, clear, context, mail

PLACE = (0, STEP)
"""Timeline and commit of what is saved."""


def record(commit: int) -> CommitRecord:
    """Of the step that led to a commit."""
    return CommitRecord(
        commit - 1, commit, 1.0, 1.0, 1.0, 0.1, 800, 1.0, None, "S0A", {}, {}, {}, {}, 0, 0, [], {}, 0, 1
    )


def saver(me: str = "s0a", layout: tuple[int, ...] = (2, 2), **setup: Any) -> tuple[StepContext, CheckpointSaver]:
    """A participant that saves every third commit, and has begun no checkpoint."""
    setup = {"checkpoint_interval": 3, **setup}
    one = context(me, layout, **setup)
    return one, CheckpointSaver(one)


def decide(one: StepContext, made: CheckpointSaver, commit: int = STEP, **fields: Any) -> None:
    """A commit is decided, and its average is on its way into its shards."""
    one.paxos.decision = replace(one.decision, **{"step": commit, "record": record(commit), **fields})
    before = replace(one.decision, step=commit - 1)
    one.held.applying, one.held.commit = update(commit), commit - 1
    made.decided(DecisionChange(before, one.view, one.decision))


def hold(one: StepContext, made: CheckpointSaver, commit: int = STEP) -> None:
    """The shards hold it."""
    one.held.applying, one.held.commit = None, commit
    made.parameters_ready()


def saving(me: str = "s0a", layout: tuple[int, ...] = (2, 2), **setup: Any) -> tuple[StepContext, CheckpointSaver]:
    """Commit 3 is held, and its checkpoint has begun."""
    one, made = saver(me, layout, **setup)
    decide(one, made)
    hold(one, made)
    return one, made


def parts(made: CheckpointSaver, *numbers: int, stage: int = 0) -> None:
    """These parts are in the store, written by their replicas."""
    for number in numbers:
        made.receive(f"s{stage}{'abcdefgh'[number]}", PartWritten(*PLACE, stage, number, f"part {number}".encode()))


def stages(made: CheckpointSaver, *numbers: int) -> None:
    """These stages are whole."""
    for number in numbers:
        made.receive(f"s{number}a", StageComplete(*PLACE, number, f"stage {number}".encode()))


def tasks(one: StepContext) -> list[Any]:
    """Parts, stages and manifests to write since the last `clear`."""
    return [effect for effect in one.out if isinstance(effect, SavePart | FinalizeStage | CommitCheckpoint)]


def words(one: StepContext) -> list[tuple[str, Any]]:
    """Reports to others since the last `clear`."""
    found = mail(one, PartWritten, StageComplete, CheckpointAnnounced)
    clear(one)
    return found
