"""The messages with which members write a checkpoint together, or stop the run with one; see `checkpoint_saver.py`."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.schema import Message


@dataclass(frozen=True)
class PartWritten(Message):
    """To the stage: a part of its checkpoint is in the store."""

    members_only = True

    timeline: int
    commit: int
    stage: int
    part: int
    receipt: bytes
    """JSON, read by the participant that finalizes the stage. Empty: the writer has lost the commit."""


@dataclass(frozen=True)
class StageComplete(Message):
    """To all: a stage is complete in the store."""

    members_only = True

    timeline: int
    commit: int
    stage: int
    receipt: bytes
    """JSON, read by the participant that writes the manifest."""


@dataclass(frozen=True)
class CheckpointAnnounced(Message):
    """To all: this checkpoint exists, or has failed."""

    members_only = True

    timeline: int
    commit: int
    failure: str = ""
    """Why it has failed; empty if it exists."""
    alone: bool = False
    """It has failed at the sender only. Others write it in its place."""
    manifest: bytes = b""
    """Its hash, if the checkpoint is sealed."""


@dataclass(frozen=True)
class StillSaving(Message):
    """From a writer to the leader, and from there to all: a checkpoint is due while an earlier one is being written."""

    members_only = True

    timeline: int
    commit: int
    """The commit that the step under way leads to."""
    saving: int
    """The commit of the earlier checkpoint."""


@dataclass(frozen=True)
class SaveOwed(Message):
    """From a member to the leader, and from there to all: the last checkpoint has lost a writer, so another is due."""

    members_only = True

    timeline: int
    commit: int
    """The commit that the step under way leads to."""


@dataclass(frozen=True)
class Stopping(Message):
    """To all, repeatedly: a user has asked the sender to stop the run with a last checkpoint."""

    slot: int
    """The newest decision that the sender knows."""
    reason: str
    save: bool = False
    """No decision follows on that one: write the checkpoint of its commit."""
    failed: bool = False
    """No user has asked: the run stops because of an error."""


@dataclass(frozen=True)
class HandingOver(Message):
    """To all, repeatedly: the sender takes part in no further step, so write a checkpoint of the newest commit."""

    members_only = True
    slot: int
    """The newest decision that the sender knows."""


@dataclass(frozen=True)
class Halted(Message):
    """From the leader to those that stop the run: it has proposed nothing, and will not."""

    members_only = True

    slot: int
    """The newest decision."""
    lost_stages: tuple[int, ...] = ()
    """Stages of which no member holds the commit."""


@dataclass(frozen=True)
class SaveOrdered(Message):
    """To all, from the leader or from one who stops the run: write the newest commit's checkpoint, perhaps again."""

    members_only = True

    slot: int
    """The newest decision."""
    holders: tuple[str, ...]
    """The members that have the commit."""


@dataclass(frozen=True)
class StoreAccess(Message):
    """In a large mesh, where few links form: whether the sender can use the store, if others would guess wrong."""

    has_store: bool


@dataclass(frozen=True)
class Validated(Message):
    """From the leader to all, repeatedly: the validation loss of the newest commit, for the manifest that it awaits."""

    members_only = True

    step_id: int
    loss: float
