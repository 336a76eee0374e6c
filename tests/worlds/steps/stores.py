"""What outlives processes: the disks of participants, and a checkpoint store that checks what is written."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from actors.steps.consensus.acceptor_state import AcceptorState
from checkpoint.states.snapshot_folder import MAX_SNAPSHOTS
from tests.worlds.steps.exact_model import Vector
from tests.worlds.trace import Violation

SnapshotKey = tuple[int, int, int]
"""Stage, timeline and commit."""
CheckpointId = tuple[int, int]
"""Timeline and commit."""


class Disks:
    """The disks of all participants.

    Args:
        durable: whether they keep anything when a process dies.
    """

    def __init__(self, durable: bool) -> None:
        self.durable = durable
        self.acceptor_states: dict[str, AcceptorState] = {}
        """Peer -> the newest one that it saved."""
        self.snapshots: dict[str, dict[SnapshotKey, Vector]] = {}
        """Peer -> its snapshots."""
        self.damaged: set[tuple[str, SnapshotKey]] = set()
        """Snapshots that cannot be read."""

    def listed(self, peer: str, stage: int) -> frozenset[tuple[int, int]]:
        """Timeline and commit of each of a peer's snapshots of a stage."""
        return frozenset((timeline, commit) for held, timeline, commit in self.snapshots.get(peer, ()) if held == stage)

    def write(self, peer: str, key: SnapshotKey, state: Vector) -> None:
        """Add a snapshot, and delete the oldest ones of its stage."""
        disk = self.snapshots.setdefault(peer, {})
        disk[key] = state
        for old in sorted(other for other in disk if other[0] == key[0])[:-MAX_SNAPSHOTS]:
            del disk[old]

    def read(self, peer: str, key: SnapshotKey) -> Vector | None:
        """A snapshot. A damaged one is deleted and gives None."""
        if (peer, key) in self.damaged:
            self.snapshots[peer].pop(key, None)
            return None
        return self.snapshots[peer][key]

    def delete(self, peer: str, key: SnapshotKey) -> None:
        """Delete a snapshot if it is there."""
        self.snapshots.get(peer, {}).pop(key, None)

    def process_died(self, peer: str) -> None:
        """Disks that are not durable lose everything."""
        if not self.durable:
            self.acceptor_states.pop(peer, None)
            self.snapshots.pop(peer, None)


class CheckpointStore:
    """What participants have written.

    Args:
        stages: of the run.
        violation: makes the exception for a checkpoint that is not whole.
    """

    def __init__(self, stages: int, violation: Callable[[str], Violation]) -> None:
        self._stages = stages
        self._violation = violation
        self.parts: dict[tuple[CheckpointId, int, int], Vector] = {}
        """(Checkpoint, stage, part) -> the whole state of the stage, as its writer held it."""
        self.counts: dict[tuple[CheckpointId, int], int] = {}
        """(Checkpoint, stage) -> number of its parts."""
        self.complete: list[CheckpointId] = []
        """Checkpoints with a manifest, oldest first."""

    def write(self, id: CheckpointId, stage: int, part: int, parts: int, state: Vector) -> bytes:
        """Write a part; returns its receipt. Who writes it again must have the same values."""
        if self.counts.setdefault((id, stage), parts) != parts:
            raise self._violation(f"stage {stage} of checkpoint {id} has two numbers of parts")
        before = self.parts.setdefault((id, stage, part), state)
        if before.tobytes() != state.tobytes():
            raise self._violation(f"part {part} of stage {stage} of checkpoint {id} is written with two values")
        return f"{stage}/{part}".encode()

    def finalize_stage(self, id: CheckpointId, stage: int, receipts: Sequence[bytes]) -> bytes:
        """Check that all parts of a stage are there and of one state; returns the stage's receipt."""
        wanted = [f"{stage}/{part}".encode() for part in range(self.counts.get((id, stage), 0))]
        if list(receipts) != wanted:
            raise self._violation(f"stage {stage} of checkpoint {id} is finalized with other parts than it has")
        if len({self.parts[id, stage, part].tobytes() for part in range(len(wanted))}) != 1:
            raise self._violation(f"the parts of stage {stage} of checkpoint {id} are of different states")
        return f"{stage}".encode()

    def commit(self, id: CheckpointId, receipts: Sequence[bytes]) -> None:
        """Write the manifest."""
        if list(receipts) != [f"{stage}".encode() for stage in range(self._stages)]:
            raise self._violation(f"checkpoint {id} is committed with other stages than the run has")
        if id not in self.complete:
            self.complete.append(id)

    def read(self, id: CheckpointId, stage: int) -> Vector | None:
        """A stage's state; None if there is no such checkpoint."""
        return self.parts[id, stage, 0] if id in self.complete else None
