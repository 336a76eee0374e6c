"""Run events of a participant's own disk. None of them ends the training.

The disk has snapshots, the run's decisions, and the *acceptor state*: what this voter has promised and accepted in
Paxos, the protocol that agrees on each step. A restarted voter needs it, so as not to contradict its earlier votes.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("disk", Severity.WARNING)
class SnapshotNotSaved(RunEvent):
    """A snapshot of the stage's state could not be written."""

    commit: int
    stage: int
    reason: str
    skipped: bool = False
    """Whether the disk was only busy with earlier ones."""
    template = "the snapshot of commit {commit} of stage {stage} cannot be saved: {reason}"


@event("disk", Severity.WARNING)
class SnapshotNotCopied(RunEvent):
    """A participant's disk does not take the copy of a snapshot. Another node keeps it, if there is one."""

    participant: str
    stage: int
    reason: str
    template = "{participant} cannot keep a copy of the snapshot of stage {stage}: {reason}"


@event("disk", Severity.WARNING)
class DecisionsNotKept(RunEvent):
    """Members that are away have to get these decisions from another member."""

    participant: str
    reason: str
    template = "{participant} cannot keep the run's decisions for the members that are away: {reason}"


@event("damaged", Severity.WARNING)
class SnapshotDamaged(RunEvent):
    """A snapshot cannot be used, and is deleted."""

    commit: int
    reason: str
    template = "{reason}: the state is fetched from other participants"


@event("disk", Severity.WARNING)
class RunStartNotSaved(RunEvent):
    """The file that says that the run has begun could not be written."""

    participant: str
    reason: str
    template = (
        "{participant} cannot save that the run has begun, so a restart would wait for a new run: {reason}. Free disk "
        "space"
    )


@event("disk", Severity.ERROR)
class AcceptorStateNotSaved(RunEvent):
    """The Paxos acceptor state cannot be written. The disk keeps the earlier one, and no further vote is sent."""

    participant: str
    reason: str
    template = "{participant} cannot agree to a step until it can save its decisions: {reason}. Free disk space there"


@event("disk", Severity.WARNING)
class VotesInMemory(RunEvent):
    """The Paxos acceptor state cannot be written. The participant votes on, and no process will take its place."""

    participant: str
    reason: str
    template = "{participant} cannot save its decisions, and keeps them in memory: {reason}. Free disk space there"


@event("disk")
class AcceptorStateSaved(RunEvent):
    """The disk takes the acceptor state again."""

    participant: str
    template = "{participant} can save its decisions again"


@event("disk")
class AcceptorStateNotDeleted(RunEvent):
    """The acceptor state of a participant that has left stays on its disk; its vote does not count any more."""

    participant: str
    reason: str
    template = "{participant} has left the run but cannot delete its saved decisions: {reason}"


@event("disk", Severity.WARNING)
class AcceptorStateLost(RunEvent):
    """The acceptor state of an earlier process cannot be read, so that process's vote is lost."""

    participant: str
    reason: str
    template = "{participant} has lost its saved decisions, and joins the run again: {reason}"


@event("disk")
class VoteCopied(RunEvent):
    """The folder of a participant was restored or moved, so its vote may be older than what it has promised."""

    participant: str
    template = "{participant} has a restored or moved folder, and votes again once the others admit it or all are here"


@event("report", Severity.WARNING)
class ReportNotWritten(RunEvent):
    """The run's report could not be written; it is tried again."""

    reason: str
    template = "the report cannot be written: {reason}"
