"""Run events about writing, keeping and loading the checkpoints in a run's store.

Replicas each write a *part* of a checkpoint, which is complete once its manifest is written. Without a shared store,
members keep copies of its files on their own disks, as *keepers*. A *sealed* checkpoint is encrypted, and can be loaded
only when enough *trustees*, who hold shares of its keys, have answered.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("checkpoint", Severity.INFO)
class CheckpointCompleted(RunEvent):
    """The manifest of a checkpoint is written, so the checkpoint exists."""

    folder: str
    """The folder of the checkpoint, below the store's root."""
    tensor_bytes: int
    parts: int
    deleted: int
    """Older checkpoints that the retention rules have removed."""
    clean_up_error: str = ""
    """Why older checkpoints could not be removed; empty otherwise."""
    manifest: str = ""
    """The hash of the manifest, if the checkpoint is sealed or on the participants' disks."""

    @property
    def sentence(self) -> str:
        text = f"checkpoint {self.folder} is complete: {self.tensor_bytes / 1e6:.1f} MB in {self.parts} parts"
        if self.clean_up_error:
            return f"{text}; older checkpoints could not be deleted: {self.clean_up_error}"
        return f"{text}; {self.deleted} older deleted" if self.deleted else text


@event("checkpoint elsewhere")
class CheckpointElsewhere(RunEvent):
    """A participant without a store hears that others have written a checkpoint."""

    commit: int
    template = "other participants have written the checkpoint of commit {commit}"


@event("checkpoint", Severity.WARNING)
class CheckpointsNotListed(RunEvent):
    """The run's store could not be read."""

    reason: str
    template = "the checkpoint store cannot be listed: {reason}"


@event("checkpoint")
class CheckpointDelayed(RunEvent):
    """Parts of a checkpoint are not written in time, so another replica writes them, too."""

    commit: int
    waited: str
    template = "{waited}"


@event("checkpoint")
class PartTakenOver(RunEvent):
    """A replica writes the part of another one that is gone or late."""

    commit: int
    participant: str
    writer: str
    """The replica whose part it was."""
    late: bool
    """Whether the writer is reachable, but not in time."""

    @property
    def sentence(self) -> str:
        why = "late" if self.late else "gone"
        return f"{self.participant} writes the part of {self.writer}, which is {why}"


@event("checkpoint", Severity.WARNING)
class SaveSkipped(RunEvent):
    """A checkpoint is due while the store is still busy with an earlier one."""

    commit: int
    saving: int
    """The commit of the earlier checkpoint."""
    template = "the checkpoint of commit {commit} is skipped, because that of commit {saving} is still being written"


@event("checkpoint", Severity.INFO)
class SavesSpaced(RunEvent):
    """Snapshots or checkpoints cost so much that many minutes lie between two of them."""

    save: str
    setting: str
    seconds: float
    minutes: int
    template = "a {save} costs {seconds:.0f} s, so one is written at most every {minutes} min. {setting} overrides that"


@event("checkpoint", Severity.WARNING)
class CheckpointsNotMirrored(RunEvent):
    """The driver's folder does not take the checkpoints that the nodes keep. That is tried again."""

    url: str
    error: str
    template = "checkpoints cannot be copied to {url}, and are only on the nodes for now: {error}"


@event("checkpoint", Severity.WARNING)
class StoreFailed(RunEvent):
    """One participant cannot write to the store, and others do its work."""

    participant: str
    error: str
    template = "{participant} cannot write to the checkpoint store, so others write in its place: {error}"


@event("checkpoint", Severity.WARNING)
class StageWithoutStore(RunEvent):
    """No replica of some stage can write to the store, so checkpoints end until one comes that can."""

    cause: str
    """The cause, with the remedy."""
    template = "no checkpoint can be written from now on: {cause}"


@event("trustees", Severity.WARNING)
class TrusteesAwaited(RunEvent):
    """A participant cannot load a sealed checkpoint until more trustees answer."""

    participant: str
    commit: int
    answers: str
    """Who has said what, and who is awaited."""
    members_off: int = 0
    """How many more trustees of a club have to be on. It is 0 if that is not the reason."""
    are_members: bool = False
    """Whether the trustees' own commands answer by themselves, as in a club."""
    template = (
        "{participant} waits for the keys of the checkpoint of commit {commit}: {answers}. Trustees answer with "
        "`tessera trustee run`"
    )

    @property
    def sentence(self) -> str:
        """The template, without its advice to run a command if the trustees are members that only need to be on."""
        if not self.members_off:
            sentence = super().sentence
            return sentence.rpartition(". Trustees answer")[0] if self.are_members else sentence
        awaited = f"{self.members_off} more of the members"
        return f"{self.participant} waits for {awaited} to be on, to unlock its part of the model"


@event("checkpoint", Severity.ERROR)
class CheckpointNotWritten(RunEvent):
    """A participant cannot write its part of a checkpoint. The next checkpoint is tried again."""

    commit: int
    reason: str
    template = "the checkpoint of commit {commit} cannot be written: {reason}"


@event("keepers", Severity.WARNING)
class KeepersAwaited(RunEvent):
    """A participant cannot load a checkpoint, because those who keep its files are away."""

    participant: str
    commit: int
    stage: int
    template = "{participant} waits for a member that keeps stage {stage} of the checkpoint of commit {commit}"


@event("keepers", Severity.WARNING)
class CopiesNotKept(RunEvent):
    """A member's disk does not take the copies that it should keep."""

    participant: str
    error: str
    template = "{participant} keeps no further copies of checkpoints until it has room: {error}"


@event("keepers", Severity.WARNING)
class CopyDamaged(RunEvent):
    """A copy of a file does not have its hash."""

    path: str
    holders: tuple[str, ...]
    template = "the copy of {path} at {holders} is damaged, and is not used"
