"""Writes a shard's part of a checkpoint while the shard computes, and reads a stage's state from one.

A thread locks the engine between two computations, copies one tensor, and writes it. An update that comes before the
part is complete copies the remaining tensors first. Several ranks each copy their own slices at once, and write them.

The protocol begins a checkpoint only when the one before is written, or of no use any more. So an unfinished part of an
earlier checkpoint is given up, and its copy is freed before the next copy is taken. The abandoned thread may hang in
the store with the buffers of a few files. The next part's thread waits for it, so that such buffers do not pile up.

A *part* is the share of a stage's tensors that one replica writes, and its *receipt* describes what was written. The
order of calls is `PartSaver.begin`, `detach` before any update, and `wait`, which returns the receipt. One replica then
passes all receipts to `finalize_parts`. *Averages* here are the optimizer's running averages, such as Adam's moments.
"""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from actors.limits.upload_meter import UploadMeter
from actors.shards.storage.live_tensors import LiveTensors
from actors.shards.storage.rank_exchange import open_exchange
from actors.shards.storage.shared_reads import SharedReads
from checkpoint.catalog import inspect
from checkpoint.commit import finalize_stage
from checkpoint.format.errors import CheckpointError
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.format.receipts import PartReceipt, StageReceipt
from checkpoint.format.seal import SealTerms
from checkpoint.format.slices import (
    CUSTOM_INNER,
    CUSTOM_OUTER,
    INNER_MOMENTS,
    SECOND_MOMENT,
    SliceLike,
    TensorSlice,
    part_of,
    without_averages,
)
from checkpoint.format.tensor_entry import empty
from checkpoint.joint_part import own_of_part, write_part_jointly
from checkpoint.load import load_manifest, load_named_manifest
from checkpoint.reader import Reader, open_checkpoint
from checkpoint.storage.retry import PATIENT
from checkpoint.storage.store import Store
from checkpoint.write_part import write_in_steps

PAUSE_S = 0.002
"""The seconds between two tensors, so that a computation can lock the engine. Shorter delays training, longer the
checkpoint."""
OPTIMIZER_STATE = "optimizer."
"""The names of tensors that belong to the optimizer begin with this."""
CODEC_STATE = f"{OPTIMIZER_STATE}codec."
Key = tuple[int, int, int]
"""Timeline, commit and part."""
Place = tuple[str, int, int]
"""URL, timeline and commit of a checkpoint."""


def encode(receipt: PartReceipt | StageReceipt) -> bytes:
    """Return a receipt as it is sent to other participants."""
    return json.dumps(receipt.to_json()).encode()


def describe(error: Exception) -> str:
    """Return the error's message; its type where it has none."""
    return str(error) or type(error).__name__


def saved_inventory(state: Any, *, averages: bool, moments: bool = True) -> Sequence[SliceLike]:
    """Return the slices of a `checkpoint_state` that a checkpoint has; see `ParticipantSpec.saves_averages`."""
    inventory: Sequence[SliceLike] = state.state_inventory()
    if not moments:
        inventory = [piece for piece in inventory if not piece.name.startswith(INNER_MOMENTS)]
    return inventory if averages else without_averages(inventory)


@dataclass(eq=False)
class _Write:
    """One attempt to write a part."""

    tensors: LiveTensors
    """What is still to be read of the engine, if one rank writes alone."""
    slices: deque[tuple[TensorSlice, Any]] = field(default_factory=deque)
    """What is still to be written of this rank's copy, if several write together."""
    is_given_up: bool = False


class PartSaver:
    """Writes each part in its own thread. The engine's lock is never held while the store works.

    Args:
        engine: of the shard.
        lock: held by the thread that uses the engine.
        seal: for whom parts are encrypted; None for plain ones.
        meter: counts and paces the uploads; None without a limit of traffic.
        reads: shares a single GPU's tensors with the snapshots.
    """

    def __init__(
        self,
        engine: Any,
        lock: threading.Lock,
        seal: SealTerms | None = None,
        meter: UploadMeter | None = None,
        reads: SharedReads | None = None,
    ) -> None:
        self._meter = meter
        self._engine = engine.checkpoint_state
        self._reads = reads or self._engine
        self._lock = lock
        self._seal = seal
        self._own = engine.own_state
        self._writes: dict[Key, _Write] = {}
        """Parts that are being written."""
        self._in_store: set[_Write] = set()
        """The attempts whose threads use the store, also those that were given up."""
        self._results: dict[Key, bytes | CheckpointError] = {}
        self._done = threading.Condition()
        self._has_moments = True
        self.spill_folder: Path | None = None

    def begin(
        self,
        place: Place,
        stage: int,
        part: int,
        parts: int,
        writer: str,
        *,
        copy: bool,
        averages: bool = True,
        moments: bool = True,
    ) -> None:
        """Begin to write; the caller holds the lock. Parts of other commits are given up.

        copy: copy all tensors now. Ranks that write their own slices always do, and all of them must call this.
        averages: also write those of the optimizer.
        moments: also those that inner steps change.
        """
        self._has_moments = moments
        url, timeline, commit = place
        key = (timeline, commit, part)
        self._give_up_for(key)
        inventory = saved_inventory(self._engine, averages=averages, moments=moments)
        names = {piece.name for piece in part_of(inventory, part, parts)}
        attempt = _Write(LiveTensors(iter(()) if self._own else self._reads.named_state(names), self._lock))
        self._writes[key] = attempt
        if copy:
            attempt.tensors.detach()

        def write_alone() -> PartReceipt:
            where = PartPlace(CheckpointId(timeline, commit), stage, part, parts, writer)
            store = Store.open(url, PATIENT, self._meter)
            return _drive(attempt, write_in_steps(store, where, inventory, attempt.tensors, seal=self._seal))

        write: Callable[[], PartReceipt] = write_alone
        if self._own is not None:
            where = PartPlace(CheckpointId(timeline, commit), stage, part, parts, writer)
            write = self._begin_jointly(url, where, inventory, attempt)
        threading.Thread(target=self._work, args=(key, attempt, write), name="checkpoint", daemon=True).start()

    def _give_up_for(self, newer: Key) -> None:
        """Free the copies of the parts of other commits, and that of an earlier attempt at the same part."""
        with self._done:
            for key, attempt in list(self._writes.items()):
                if key[:2] == newer[:2] and key != newer:
                    continue
                del self._writes[key]
                attempt.is_given_up = True
                attempt.tensors.drop()
                attempt.slices.clear()
                if key != newer:
                    self._results[key] = CheckpointError("its part was not written before the next checkpoint began")
            self._done.notify_all()

    def _work(self, key: Key, attempt: _Write, write: Callable[[], PartReceipt]) -> None:
        """Write a part in this thread, once all abandoned attempts have left the store, and publish the result."""
        with self._done:
            self._done.wait_for(lambda: attempt.is_given_up or not any(other.is_given_up for other in self._in_store))
            if attempt.is_given_up:
                return
            self._in_store.add(attempt)
        result: bytes | CheckpointError
        try:
            result = encode(write())
        except Exception as error:  # an error of any store library costs this part, and nothing else
            result = CheckpointError(describe(error))
        with self._done:
            self._in_store.remove(attempt)
            if not attempt.is_given_up:
                del self._writes[key]
                self._results[key] = result
            self._done.notify_all()

    def _begin_jointly(
        self, url: str, where: PartPlace, inventory: Sequence[SliceLike], attempt: _Write
    ) -> Callable[[], PartReceipt]:
        """Copy this rank's slices of a part, and return what writes them."""
        assert self._own is not None
        ranks = open_exchange(self._own)
        pieces = part_of(inventory, where.part, where.parts)
        copied = self._own.copy(where.id.commit, {piece.name for piece in pieces}, for_checkpoint=True)
        slices = attempt.slices = own_of_part(where, inventory, copied)
        # The ranks divide the limit of traffic as they divide the bytes, so that all of them end at the same time.
        share = max(1, sum(piece.nbytes for piece, _ in slices)) / max(1, sum(piece.nbytes for piece in pieces))
        meter = self._meter.share(share) if self._meter else None
        open_store = partial(Store.open, url, PATIENT, meter)
        return partial(
            write_part_jointly, ranks, open_store, where, slices, self._seal, is_given_up=lambda: attempt.is_given_up
        )

    def contribute(self, part: int, parts: int, *, averages: bool = True, moments: bool = True) -> None:
        """Take part, on a rank of an engine that has no `own_state`, while rank 0 gathers the tensors of a part."""
        names = {
            piece.name
            for piece in part_of(saved_inventory(self._engine, averages=averages, moments=moments), part, parts)
        }
        for _ in self._engine.named_state(names):
            pass

    def detach(self) -> None:
        """Copy what is not written yet. The caller holds the lock and is about to change the engine."""
        for attempt in list(self._writes.values()):
            attempt.tensors.detach(folder=self.spill_folder)

    def detach_moments(self) -> None:
        """Call `detach` before an inner step, if moments are being saved. It changes nothing else of a checkpoint."""
        if self._has_moments:
            self.detach()

    def wait(self, timeline: int, commit: int, part: int) -> bytes:
        """Wait until a part is written, and return its receipt. Raises CheckpointError."""
        key = (timeline, commit, part)
        with self._done:
            self._done.wait_for(lambda: key in self._results or key not in self._writes)
            result = self._results.pop(key, CheckpointError("it was never begun"))
        if isinstance(result, CheckpointError):
            raise result
        return result


def _drive(attempt: _Write, steps: Generator[bool, None, PartReceipt]) -> PartReceipt:
    """Run a write to its end with a pause after each step. Raises CheckpointError if it is given up."""
    while not attempt.is_given_up:
        try:
            next(steps)
        except StopIteration as end:
            receipt: PartReceipt = end.value
            return receipt
        time.sleep(PAUSE_S)
    steps.close()
    raise CheckpointError("it was given up")


def finalize_parts(
    engine: Any,
    place: Place,
    stage: int,
    receipts: Sequence[bytes],
    seal: SealTerms | None = None,
    *,
    averages: bool = True,
    moments: bool = True,
) -> bytes:
    """Complete a stage whose parts are all written; return its receipt. Raises CheckpointError."""
    url, timeline, commit = place
    parts = [PartReceipt.from_json(json.loads(receipt)) for receipt in receipts]
    inventory = saved_inventory(engine.checkpoint_state, averages=averages, moments=moments)
    store = Store.open(url, PATIENT)
    id = CheckpointId(timeline, commit)
    return encode(finalize_stage(store, id, stage, parts, inventory, seal))


def load_checkpoint(
    engine: Any, place: Place, stage: int, stages: int, *, reads: bool, named: str = "", keys: Sequence[bytes] = ()
) -> None:
    """Load a stage's state from a checkpoint into the engine; all ranks together. Raises CheckpointError.

    Args:
        engine: of the shard.
        place: of the checkpoint.
        stage: of the participant.
        stages: of the run. If the checkpoint has as many, with the same layers, only the files of `stage` are read.
        reads: whether this rank reads the files; the other ranks get the tensors from it. If the engine has
            `own_state`, each rank reads its own part instead.
        named: hash that the manifest must have; empty for any.
        keys: of the stage's layers, if the checkpoint is sealed.
    """
    url, timeline, commit = place
    state = engine.resumed_state

    def open_stage() -> _StageReader:
        store = Store.open(url)
        id = CheckpointId(timeline, commit)
        if problems := inspect(store, id).problems:
            raise CheckpointError(problems[0])
        manifest = load_named_manifest(store, id, named) if named else load_manifest(store, id)
        inventory = state.state_inventory()
        same = manifest.layout.get("stages") == stages == len(manifest.stages)
        reader = open_checkpoint(store, manifest, [stage] if same else None, keys)
        # The stage's own files suffice only if they have all its parameters. Otherwise the layers were cut differently.
        if not {piece.name for piece in inventory if not piece.name.startswith(OPTIMIZER_STATE)} <= reader.names():
            reader = open_checkpoint(store, manifest, None, keys)
        return _StageReader(reader, engine.saved_name)

    def tensors() -> Iterator[tuple[Any, Any]]:
        """Fail inside the iterator, where the engine passes an error on to the other ranks."""
        yield from open_stage().read(state.state_inventory())

    if (own := engine.own_state) is not None:
        engine.discard()
        own.load(open_stage, open_exchange(own), moments=True)
    else:
        state.load_named_state(tensors() if reads else None)


@dataclass(frozen=True)
class _StageReader:
    """Reads a checkpoint as the state of this run's stage."""

    reader: Reader
    saved_name: Callable[[str, Collection[str]], str]
    """Returns which of the checkpoint's tensors has the values for one of the state."""

    def names(self) -> frozenset[str]:
        return self.reader.names()

    def read(self, wanted: Iterable[SliceLike]) -> Generator[tuple[Any, Any]]:
        slices = [TensorSlice.of(piece) for piece in wanted]
        names = self.names()
        saved = [replace(piece, name=self.saved_name(piece.name, names)) for piece in slices]
        with contextlib.closing(_with_empty_averages(self.reader, saved)) as read:
            for piece, (_, values) in zip(slices, read, strict=True):
                yield piece, values


def _with_empty_averages(reader: Reader, inventory: Iterable[SliceLike]) -> Generator[tuple[Any, Any]]:
    """Yield slices of a stage's state, in the given order.

    Averages that the checkpoint lacks are zero, as at the beginning of a training run. A codec whose settings give its
    tables another size learns them anew, and so does a custom optimizer its state.
    """
    slices = [TensorSlice.of(piece) for piece in inventory]
    saved = reader.names()
    missing = {piece.name for piece in slices if piece.name.startswith(OPTIMIZER_STATE)} - saved
    resizable = (CODEC_STATE, CUSTOM_INNER, CUSTOM_OUTER)
    tables = [table for table in slices if table.name.startswith(resizable) and table.name in saved]
    missing |= {table.name for table in tables if reader.shape(table.name) != table.shape}
    with contextlib.closing(reader.read([piece for piece in slices if piece.name not in missing])) as read:
        for piece in slices:
            if piece.name not in missing:
                yield next(read)
            elif piece.name.replace(SECOND_MOMENT, f"{OPTIMIZER_STATE}step.") in saved and piece.name not in saved:
                # The checkpoint has the step count but no second moment. Holders, which keep a stage's state for
                # other replicas, save such checkpoints.
                yield piece, empty(piece).zero_().neg_()  # -0.0 is AdamW's `UNKNOWN`
            else:
                yield piece, empty(piece).zero_()
