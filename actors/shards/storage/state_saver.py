"""Writes a shard's state to files on the local disk while the shard computes, and loads it from them.

The *state* is the stage's parameters and optimizer state. It is saved as a snapshot, or *exported* for other replicas
to fetch. `Shard` calls `begin` under the engine's lock, which fixes the moment, and later `save` or `provide` in
another thread. Several ranks write one file *jointly*, each its own slices.

An export (`ExportState`) takes one of four forms:

- If it is read only until the next update (`is_live`), and the engine's state is in shared memory, nothing is written.
- If it has a `timeline`, it is saved as that commit's snapshot, which the other replicas then read.
- Otherwise it goes to `exported.state`.
- After that has failed on the disk, the next export goes to an anonymous file in memory.

With local steps, a snapshot may be an earlier state plus the averages of the rounds since (`store_round`). `restore`
then loads that state, and applies each round again.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from actors.interface.role import role_of, spares_disks
from actors.interface.spec import ParticipantSpec, step_setup
from actors.shards.storage.live_tensors import LiveTensors
from actors.shards.storage.rank_exchange import open_exchange
from actors.shards.storage.shared_reads import SharedReads
from actors.steps.averaging.formats import decoded, format_of_step
from actors.steps.recovery.chunking import state_chunk_size
from actors.steps.shared.arrays import rank_ranges
from actors.steps.shared.effects import ExportState, SaveSnapshot
from checkpoint.format.errors import DivergedError
from checkpoint.format.slices import TensorSlice
from checkpoint.format.tensor_entry import all_finite
from checkpoint.states.joint_state_file import write_state_jointly
from checkpoint.states.round_file import RoundTerms, StoredRound, write_round
from checkpoint.states.shared_state import StateMap
from checkpoint.states.snapshot_folder import SNAPSHOT_BLOCK_BYTES, SnapshotFolder
from checkpoint.states.state_file import block_hashes, open_state, write_state
from checkpoint.storage.atomic_file import delete_unfinished
from sharding.anonymous_files import anonymous_file, can_open_anonymous_files
from sharding.limits import available_memory
from sharding.plan.memory import SNAPSHOT_PATIENCE_S

if TYPE_CHECKING:
    from sharding.engine.own_state import OwnState, SavedState

OPEN_S = 60.0
"""The control process has this long to open a state that was exported to memory."""


@dataclass(frozen=True)
class StateWritten:
    """The state is in a file that other replicas will fetch, once this participant's main process has opened it."""

    commit: int
    path: str
    keeps_name: bool = False
    """Whether the file must not be deleted once it is open: it is a snapshot, or has only a name in /proc."""
    in_memory: StateMap | None = None
    """Where it is if nothing had to be written."""


def states_folder(spec: ParticipantSpec) -> Path:
    """Return the folder for states on this machine's disk."""
    return spec.states_folder


def spill_folder(spec: ParticipantSpec) -> Path | None:
    """Return where the rest of a slow write waits, in a run whose estimates leave no memory for it."""
    return states_folder(spec) if spares_disks(spec) else None


def snapshot_folder(spec: ParticipantSpec) -> SnapshotFolder:
    """Return where snapshots of the participant's stage are."""
    return SnapshotFolder(states_folder(spec), spec.stage.index, prunes=not spec.copies_snapshots)


def fetched_state(spec: ParticipantSpec) -> Path:
    """Return where a state is that was fetched from other replicas and is being loaded."""
    return states_folder(spec) / "fetched.state"


class StateSaver:
    """Saves the state of the moment at which `begin` is called.

    Args:
        spec: the participant.
        engine: of the shard.
        lock: held by the thread that uses the engine.
        rank: of the shard among the participant's. Each writes and reads its own part of the same file.
        reads: shares a single GPU's tensors with the checkpoints.
    """

    def __init__(
        self, spec: ParticipantSpec, engine: Any, lock: threading.Lock, rank: int, reads: SharedReads | None = None
    ) -> None:
        self._reads = reads or engine
        self._spec = spec
        self._engine = engine
        self._lock = lock
        self._rank = rank
        self._tensors: dict[ExportState | SaveSnapshot, LiveTensors] = {}
        """The tensors of the files that are being written."""
        self._own: OwnState | None = engine.own_state
        self._joint: dict[ExportState | SaveSnapshot, Future[None]] = {}
        """The files that several ranks are writing."""
        self._views: dict[ExportState, list[Any]] = {}
        """The tensors of the states that will be provided from memory."""
        self._unshared: object = None
        """Keeps alive the shared copy of those tensors of the newest such state that were not in shared memory."""
        self._exported = states_folder(spec) / "exported.state"
        """The newest file for other replicas."""
        self._has_disk_failed = False
        if rank == 0 and spec.folder:  # shards that were replaced during a save have left a file of the stage's size
            delete_unfinished(states_folder(spec), "*.state")

    def begin(self, operation: ExportState | SaveSnapshot) -> None:
        """Begin to save; the caller holds the lock. Several ranks copy their parts at once."""
        if self._own is not None:
            self._begin_jointly(self._own, operation)
            return
        if self._rank > 0:
            for _ in self._engine.named_state():
                pass
            return
        if isinstance(operation, ExportState) and operation.is_live and self._engine.shared_state:
            self._views[operation] = [values for _, values in self._engine.named_state()]
            return
        nbytes = sum(TensorSlice.of(tensor).nbytes for tensor in self._engine.state_inventory())
        tensors = self._tensors[operation] = LiveTensors(self._reads.named_state(), self._lock, nbytes)
        if self._spec.local.world_size > 1:
            tensors.detach()

    def _begin_jointly(self, own: OwnState, operation: ExportState | SaveSnapshot) -> None:
        inventory = self._engine.state_inventory()
        ranks = open_exchange(own)
        slices: deque[Any] = deque(own.copy(operation.commit, {tensor.name for tensor in inventory}))
        block_bytes = SNAPSHOT_BLOCK_BYTES if isinstance(operation, SaveSnapshot) else self._chunk_bytes
        is_snapshot = operation.timeline is not None
        create: Any = self._exporting
        if operation.timeline is not None:
            create = partial(snapshot_folder(self._spec).saving, operation.timeline, operation.commit)
        written = self._joint[operation] = Future()

        def write() -> None:
            stage = self._spec.stage.index
            try:
                write_state_jointly(ranks, create, stage, inventory, slices, block_bytes, must_be_finite=is_snapshot)
            except Exception as error:  # whoever waits for the file raises it
                slices.clear()
                written.set_exception(error)
            else:
                written.set_result(None)

        threading.Thread(target=write, name="state", daemon=True).start()

    def wait_for_others(self, operation: ExportState | SaveSnapshot) -> None:
        """Wait until the file is written, on a rank that does not answer for it. Rank 0 reports a failure."""
        if (written := self._joint.pop(operation, None)) is not None:
            written.exception()

    def detach(self) -> None:
        """Copy what is not written yet. The caller holds the lock and is about to change the engine."""
        for operation, tensors in list(self._tensors.items()):
            # Training may wait a little for a snapshot, but by default not for a joiner's export.
            patience_s = SNAPSHOT_PATIENCE_S if isinstance(operation, SaveSnapshot) else 0.0
            tensors.detach(role_of(self._spec).write_patience_s(patience_s), spill_folder(self._spec))

    def save(self, operation: SaveSnapshot) -> None:
        """Write a snapshot. Raises OSError, and DivergedError when a value is not finite."""
        self._save(operation, operation.timeline, SNAPSHOT_BLOCK_BYTES)

    def _save(self, operation: ExportState | SaveSnapshot, timeline: int, block_bytes: int) -> None:
        if self._own is not None:
            self._joint.pop(operation).result()
            return

        def finite() -> Iterator[tuple[Any, Any]]:
            for described, values in self._tensors[operation]:
                if not all_finite(values):
                    raise DivergedError(described.name)
                yield described, values

        try:
            snapshot_folder(self._spec).save(
                timeline, operation.commit, lambda file: self._write(file, finite(), block_bytes)
            )
        finally:
            del self._tensors[operation]

    @property
    def _chunk_bytes(self) -> int:
        return 4 * state_chunk_size(sum(TensorSlice.of(tensor).elements for tensor in self._engine.state_inventory()))

    def provide(self, operation: ExportState) -> StateWritten:
        """Make the state readable for other replicas, with as few writes as possible. Raises like `save`."""
        commit = operation.commit
        if operation in self._views:
            return StateWritten(commit, "", in_memory=self._mapped(self._views.pop(operation)))
        if operation.timeline is None:
            path = self.export(operation)
            return StateWritten(commit, str(path), keeps_name=path.is_relative_to("/proc"))
        self._save(operation, operation.timeline, self._chunk_bytes)
        return StateWritten(commit, str(snapshot_folder(self._spec).path(operation.timeline, commit)), keeps_name=True)

    def _mapped(self, tensors: list[Any]) -> StateMap:
        """Return where the tensors are in shared memory. Those that are not there yet are copied into it."""
        from sharding.engine.shared_values import SharedValues  # the control process does without torch

        shared = self._engine.shared_state
        rest = SharedValues(sum(values.numel() for values in tensors if shared.offset_of(values) is None))
        self._unshared = rest
        used = 0
        pieces = []
        for values in tensors:
            if (offset := shared.offset_of(values)) is not None:
                pieces.append((shared.path, offset, values.nbytes))
                continue
            rest.values[used : used + values.numel()] = values.reshape(-1)
            pieces.append((rest.path, 4 * used, values.nbytes))
            used += values.numel()
        return StateMap(tuple(pieces), self._chunk_bytes, tuple(block_hashes(tensors, self._chunk_bytes)))

    def export(self, operation: ExportState) -> Path:
        """Write a file for other replicas and return its path. Raises OSError."""
        if self._own is not None:
            self._joint.pop(operation).result()
            return self._exported
        try:
            with self._exporting() as file:
                self._write(file, self._tensors[operation], self._chunk_bytes)
        finally:
            del self._tensors[operation]
        return self._exported

    def _exporting(self) -> contextlib.AbstractContextManager[BinaryIO]:
        """Return a context that opens the file for an export.

        After a failure of the disk, the peers ask again, and that export goes to memory, so that the stage can move.
        """
        uses_memory = self._has_disk_failed and can_open_anonymous_files()
        self._has_disk_failed = False
        return self._exporting_to_memory() if uses_memory else self._exporting_to_disk()

    @contextlib.contextmanager
    def _exporting_to_disk(self) -> Iterator[BinaryIO]:
        path = self._exported = states_folder(self._spec) / "exported.state"
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            with path.open("xb") as file:
                path.chmod(0o600)
                yield file
        except Exception:  # another rank's error has another class
            self._has_disk_failed = True
            with contextlib.suppress(OSError):
                path.unlink()
            raise

    @contextlib.contextmanager
    def _exporting_to_memory(self) -> Iterator[BinaryIO]:
        nbytes = sum(TensorSlice.of(tensor).nbytes for tensor in self._engine.state_inventory())
        if available_memory() < 2 * nbytes:  # an update meanwhile copies what is not written yet
            raise OSError(errno.ENOMEM, "neither the disk nor the memory has room for it")
        descriptor = anonymous_file("tessera-state")
        self._exported = Path(f"/proc/{os.getpid()}/fd/{descriptor}")
        try:
            with self._exported.open("wb") as file:
                yield file
        finally:
            closing = threading.Timer(OPEN_S, os.close, [descriptor])
            closing.daemon = True
            closing.start()

    def _write(self, file: BinaryIO, tensors: Iterator[tuple[Any, Any]], block_bytes: int) -> None:
        write_state(file, self._spec.stage.index, self._engine.state_inventory(), tensors, block_bytes)

    def restore(self, timeline: int, commit: int) -> None:
        """Load a snapshot, like `load`. A damaged file is deleted, so that no other snapshot relies on it."""
        state, *rounds = snapshot_folder(self._spec).files_of(timeline, commit)
        path = state
        try:
            self.load(state)
            for path in rounds:
                _apply_stored_round(self._engine, self._spec, self._rank, path)
        except ValueError:
            if self._rank == 0:
                path.unlink(missing_ok=True)
            raise

    def load(self, path: Path) -> None:
        """Replace the engine's state by that of a file. All ranks call it together.

        Raises ValueError on all ranks; the engine may then hold a part.
        """
        self.load_from(partial(open_state, path))

    def load_from(self, open_saved: Callable[[], SavedState]) -> None:
        """Replace the engine's state by any that can be read, like `load`."""
        if self._own is not None:
            self._engine.discard()
            self._own.load(open_saved, open_exchange(self._own))
            return

        def tensors() -> Iterator[tuple[Any, Any]]:
            """Fail inside the iterator, where the engine passes an error on to the other ranks."""
            with contextlib.closing(open_saved().read(self._engine.state_inventory())) as saved:
                yield from saved

        self._engine.load_named_state(tensors() if self._rank == 0 else None)


def store_round(folder: SnapshotFolder, snapshot: SaveSnapshot) -> StoredRound:
    """Write the round of a snapshot. Raises OSError and DamagedError.

    A founder stores each round's average instead of its state, which is fifteen times as large at four bits.
    """
    applied = snapshot.round
    assert applied is not None
    step = applied.before[1]
    terms = RoundTerms(step, snapshot.commit - step, applied.elements, applied.replicas, applied.codec_learns)
    place = (snapshot.timeline, snapshot.commit)
    return StoredRound(folder.save_round(place, applied.before, lambda file: write_round(file, terms, applied.chunks)))


def _apply_stored_round(engine: Any, spec: ParticipantSpec, rank: int, path: Path) -> None:
    """Take a round's outer step again. Each rank checks the whole file, so that all of them fail alike."""
    stored = StoredRound(path)
    terms = stored.terms
    format_ = format_of_step(step_setup(spec), spec.stage.index, terms.step, terms.elements, terms.replicas)
    average = decoded(format_, map(stored.verified, range(len(stored.hashes))))
    own = rank_ranges(terms.elements, spec.local.world_size)[rank]
    engine.apply_round(average[own.start : own.stop], terms.step, terms.length, terms.codec_learns)
