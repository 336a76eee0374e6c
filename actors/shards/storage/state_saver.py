"""Writes a shard's state to files on the local disk while the shard computes, and loads it from them."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from actors.interface.spec import ParticipantSpec
from actors.shards.storage.live_tensors import LiveTensors
from actors.steps.core.effects import ExportState, SaveSnapshot
from actors.steps.state_transfer.chunks import state_chunk_size
from checkpoint.format.errors import DivergedError
from checkpoint.format.slices import TensorSlice
from checkpoint.format.tensor_entry import all_finite
from checkpoint.states.snapshot_folder import SnapshotFolder
from checkpoint.states.state_file import open_state, write_state
from sharding.plan.memory import SNAPSHOT_PATIENCE_S

SNAPSHOT_BLOCK_BYTES = 1 << 20
"""The size of a snapshot's blocks, each of which has a hash."""


def states_folder(spec: ParticipantSpec) -> Path:
    """Return the folder for states on this machine's disk."""
    return spec.states_folder


def snapshot_folder(spec: ParticipantSpec) -> SnapshotFolder:
    """Return where snapshots of the participant's stage are."""
    return SnapshotFolder(states_folder(spec), spec.stage.index)


def fetched_state(spec: ParticipantSpec) -> Path:
    """Return where a state is that was fetched from other replicas and is being loaded."""
    return states_folder(spec) / "fetched.state"


class StateSaver:
    """Saves the state of the moment at which `begin` is called.

    Args:
        spec: the participant.
        engine: of the shard.
        lock: held by the thread that uses the engine.
        rank: of the shard among the participant's. Rank 0 reads and writes the files for all.
    """

    def __init__(self, spec: ParticipantSpec, engine: Any, lock: threading.Lock, rank: int) -> None:
        self._spec = spec
        self._engine = engine
        self._lock = lock
        self._rank = rank
        self._tensors: dict[ExportState | SaveSnapshot, LiveTensors] = {}
        """The tensors of the files that are being written."""

    def begin(self, operation: ExportState | SaveSnapshot) -> None:
        """Begin to save; the caller holds the lock. Several ranks put tensors together, so they do it at once."""
        if self._rank > 0:
            for _ in self._engine.named_state():
                pass
            return
        nbytes = sum(TensorSlice.of(one).nbytes for one in self._engine.state_inventory())
        tensors = self._tensors[operation] = LiveTensors(self._engine.named_state(), self._lock, nbytes)
        if self._spec.local.world_size > 1:
            tensors.detach()

    def detach(self) -> None:
        """Copy what is not written yet. The caller holds the lock and is about to change the engine."""
        for operation, tensors in list(self._tensors.items()):
            tensors.detach(SNAPSHOT_PATIENCE_S if isinstance(operation, SaveSnapshot) else 0.0)  # a join stops no one

    def save(self, operation: SaveSnapshot) -> None:
        """Write a snapshot. Raises OSError, and DivergedError when a value is not finite."""

        def finite() -> Iterator[tuple[Any, Any]]:
            for described, values in self._tensors[operation]:
                if not all_finite(values):
                    raise DivergedError(described.name)
                yield described, values

        try:
            snapshot_folder(self._spec).save(
                operation.timeline, operation.commit, lambda file: self._write(file, finite(), SNAPSHOT_BLOCK_BYTES)
            )
        finally:
            del self._tensors[operation]

    def export(self, operation: ExportState) -> Path:
        """Write a file for other replicas and return its path. Raises OSError."""
        path = states_folder(self._spec) / "exported.state"
        size = state_chunk_size(sum(TensorSlice.of(one).elements for one in self._engine.state_inventory()))
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            with path.open("xb") as file:
                path.chmod(0o600)
                self._write(file, self._tensors[operation], 4 * size)
        finally:
            del self._tensors[operation]
        return path

    def _write(self, file: BinaryIO, tensors: Iterator[tuple[Any, Any]], block_bytes: int) -> None:
        write_state(file, self._spec.stage.index, self._engine.state_inventory(), tensors, block_bytes)

    def load(self, path: Path) -> None:
        """Replace the engine's state by that of a file. All ranks call it together.

        Raises CheckpointError, ValueError on the ranks that do not read the file; the engine may then hold a part.
        """

        def tensors() -> Iterator[tuple[Any, Any]]:
            """Fail inside the iterator, where the engine passes an error on to the other ranks."""
            with contextlib.closing(open_state(path).read(self._engine.state_inventory())) as found:
                yield from found

        self._engine.load_named_state(tensors() if self._rank == 0 else None)
