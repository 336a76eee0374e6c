"""Which tensors a part saver copies and when, which parts it gives up, and which files a shard reads."""

from __future__ import annotations

import json
import threading
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from actors.shards.storage.part_saver import PartSaver, encode, finalize_parts, load_checkpoint
from checkpoint.commit import commit, finalize_stage
from checkpoint.format.errors import CheckpointError, IncompleteError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.receipts import FileRecord, PartReceipt, StageReceipt
from checkpoint.format.slices import TensorSlice
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from sharding.engine.interface import StateOwner
from tests.actors.shards.tensor_bytes import live_tensor_bytes
from tests.checkpoint.support.small_checkpoint import PARTS, STAGES, inventory, values, write

ID = CheckpointId(0, 5)


class Engine(StateOwner):
    """An engine that records which tensors are asked for."""

    def __init__(self, number: int = 5, stage: int = 0) -> None:
        self.slices = inventory(stage)
        self.state = {item.name: values(item, number).clone() for item in self.slices}
        self.asked: list[set[str]] = []
        self.loaded: list[str] | None = []

    def state_inventory(self) -> Any:
        """Return the names and shapes of its tensors."""
        return self.slices

    def named_state(self, names: Collection[str] | None = None) -> Iterator[tuple[Any, torch.Tensor]]:
        """Yield its tensors, without copies."""
        assert names is not None
        self.asked.append(set(names))
        return ((item, self.state[item.name]) for item in self.slices if item.name in names)

    def load_named_state(self, tensors: Any) -> None:
        """Load a state."""
        self.loaded = None if tensors is None else [item.name for item, _ in tensors]

    def update(self) -> None:
        """Change the state, as an update does."""
        for tensor in self.state.values():
            tensor.add_(1)


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """A store whose writes wait for this event."""
    opened, right = threading.Event(), Store.put

    def put(self: Store, path: str, data: Any) -> None:
        assert opened.wait(60)
        right(self, path, data)

    monkeypatch.setattr(Store, "put", put)
    yield opened
    opened.set()


def held(folder: Path, saver: PartSaver, engine: Engine, parts: int) -> dict[str, torch.Tensor]:
    """Wait for all parts of commit 5, complete the checkpoint, and return what it holds."""
    receipts = [saver.wait(0, 5, part) for part in range(parts)]
    stage = StageReceipt.from_json(json.loads(finalize_parts(engine, (str(folder), 0, 5), 0, receipts)))
    commit(Store.open(str(folder)), Manifest(ID, "run", 1, (stage,), "", layout={"stages": 1}))
    other, found = Engine(9), dict[str, torch.Tensor]()
    other.load_named_state = lambda tensors: found.update((item.name, v.clone()) for item, v in tensors)  # type: ignore[method-assign]
    load_checkpoint(other, (str(folder), 0, 5), 0, 1, reads=True)
    return found


def test_a_codec_with_another_size_of_table_begins_anew_and_the_rest_is_loaded(tmp_path: Path) -> None:
    def with_table(size: int) -> Engine:
        engine = Engine()
        table = TensorSlice("optimizer.codec.after.0.forward", "float32", (size,), (0,), (size,))
        engine.slices = [*engine.slices, table]
        engine.state[table.name] = torch.ones(size)
        return engine

    saved = with_table(4)
    saver = PartSaver(saved, threading.Lock())
    saver.begin((str(tmp_path), 0, 5), 0, 0, 1, "w", copy=True)
    held(tmp_path, saver, saved, 1)
    for size, expected in ((4, 1.0), (6, 0.0)):
        resumed = with_table(size)
        loaded = []
        resumed.load_named_state = loaded.extend
        load_checkpoint(resumed, (str(tmp_path), 0, 5), 0, 1, reads=True)
        assert loaded.pop()[1].tolist() == [expected] * size
        assert loaded and all(torch.equal(tensor, saved.state[item.name]) for item, tensor in loaded)


def failure(saver: PartSaver, commit: int = 5, part: int = 0) -> str:
    """Wait for a part that cannot be written; return the reason."""
    with pytest.raises(CheckpointError) as error:
        saver.wait(0, commit, part)
    return str(error.value)


@pytest.mark.parametrize("copy", [True, False])
def test_a_part_contains_the_state_before_the_update(tmp_path: Path, gate: threading.Event, copy: bool) -> None:
    lock, engine = threading.Lock(), Engine()
    saver = PartSaver(engine, lock)
    with lock:
        for part in range(2):
            saver.begin((str(tmp_path), 0, 5), 0, part, 2, f"w{part}", copy=copy)
        if not copy:
            saver.detach()
        engine.update()
    gate.set()
    assert all(torch.equal(value, Engine().state[name]) for name, value in held(tmp_path, saver, engine, 2).items())


def test_only_the_part_s_tensors_are_asked_for(tmp_path: Path) -> None:
    # Twenty rows of 36 bytes, 18 bytes, 4 bytes: 742, cut at 371, which is after row 11 of the matrix.
    engine = Engine()
    saver = PartSaver(engine, threading.Lock())
    for part in range(2):
        saver.begin((str(tmp_path), 0, 5), 0, part, 2, "w", copy=True)
    weight, norm, step = (item.name for item in engine.slices)
    assert engine.asked == [{weight}, {weight, norm, step}]
    assert all(isinstance(saver.wait(0, 5, part), bytes) for part in range(2))


def test_the_engine_is_free_while_the_store_is_slow(tmp_path: Path, gate: threading.Event) -> None:
    lock, engine = threading.Lock(), Engine()
    saver = PartSaver(engine, lock)
    with lock:
        saver.begin((str(tmp_path), 0, 5), 0, 0, 1, "w", copy=False)
    for _ in range(50):
        assert lock.acquire(timeout=60)
        lock.release()
    (writing,) = [thread for thread in threading.enumerate() if thread.name == "checkpoint"]
    assert writing.daemon, "a store that never answers does not keep the process alive"
    gate.set()
    assert isinstance(saver.wait(0, 5, 0), bytes)


def test_parts_of_another_checkpoint_are_given_up_and_those_of_the_same_are_not(
    tmp_path: Path, gate: threading.Event
) -> None:
    saver = PartSaver(Engine(), threading.Lock())
    for timeline, number, part in ((0, 5, 0), (0, 5, 1), (1, 5, 0)):
        saver.begin((str(tmp_path), timeline, number), 0, part, 2, f"w{part}", copy=True)
    assert [failure(saver, 5, part) for part in range(2)] == [
        "its part was not written before the next checkpoint began"
    ] * 2
    gate.set()
    assert isinstance(saver.wait(1, 5, 0), bytes)


def test_a_store_that_blocks_for_20_checkpoints_costs_one_copy(tmp_path: Path, gate: threading.Event) -> None:
    lock, engine = threading.Lock(), Engine()
    size = sum(tensor.nbytes for tensor in engine.state.values())
    saver = PartSaver(engine, lock)
    before = live_tensor_bytes()
    for number in range(20):
        with lock:
            saver.begin((str(tmp_path), 1, number), 0, 0, 1, "w", copy=False)
            saver.detach()
            engine.update()
    assert live_tensor_bytes() - before <= 2 * size, "beside the copy, the stuck thread has a tensor at hand"
    gate.set()
    assert isinstance(saver.wait(1, 19, 0), bytes)
    assert len(list(tmp_path.iterdir())) <= 2, "only one other thread has filled buffers for the store"


def test_a_part_that_is_begun_again_replaces_the_first_one(tmp_path: Path, gate: threading.Event) -> None:
    saver = PartSaver(Engine(), threading.Lock())
    for writer in ("first", "second"):
        saver.begin((str(tmp_path), 0, 5), 0, 0, 1, writer, copy=True)
    gate.set()
    receipt = saver.wait(0, 5, 0)
    assert PartReceipt.from_json(json.loads(receipt)).writer == "second"


def test_a_result_is_returned_once_and_a_part_that_was_never_begun_is_an_error(tmp_path: Path) -> None:
    saver = PartSaver(Engine(), threading.Lock())
    assert failure(saver) == "it was never begun"
    saver.begin((str(tmp_path), 0, 5), 0, 0, 1, "w", copy=False)
    assert isinstance(saver.wait(0, 5, 0), bytes)
    assert failure(saver) == "it was never begun"


def test_an_error_is_one_sentence(tmp_path: Path) -> None:
    saver = PartSaver(Engine(), threading.Lock())
    saver.begin((str(tmp_path), 0, 5), 0, 0, 1, "no/name", copy=False)
    assert failure(saver) == "writer 'no/name' must be 1 to 64 letters, digits, _ or -."
    saver.begin(("nonsense://x", 0, 5), 0, 0, 1, "w", copy=False)
    assert "is not a URL of a folder" in failure(saver)


def test_receipts_are_json_and_a_stage_needs_all_of_them(tmp_path: Path) -> None:
    receipt = PartReceipt(0, 1, "w", FileRecord(1, "0a" * 32), 0, 0)
    assert json.loads(encode(receipt)) == receipt.to_json()
    with pytest.raises(IncompleteError, match="parts of stage 0 of checkpoint t0000-c0000000005 are missing"):
        finalize_parts(Engine(), (str(tmp_path), 0, 5), 0, [])


@pytest.fixture
def kept(tmp_path: Path) -> Path:
    """A checkpoint of two stages."""
    store, sealed = Store.open(str(tmp_path)), []
    for stage in range(STAGES):
        receipts = [write(store, ID, stage, part, "w") for part in range(PARTS)]
        sealed.append(finalize_stage(store, ID, stage, receipts, inventory(stage)))
    commit(store, Manifest(ID, "run", 1, tuple(sealed), "", layout={"stages": STAGES}))
    return tmp_path


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The files that were read."""
    paths, right = list[str](), Store.read

    def read(self: Store, path: str, start: int, stop: int) -> bytes:
        paths.append(path)
        return right(self, path, start, stop)

    monkeypatch.setattr(Store, "read", read)
    return paths


@pytest.mark.parametrize(("stages", "others"), [(2, False), (1, True), (3, True)])
def test_with_the_same_layout_only_the_files_of_the_stage_are_read(
    kept: Path, opened: list[str], stages: int, others: bool
) -> None:
    engine = Engine(9, stage=1)
    load_checkpoint(engine, (str(kept), 0, 5), 1, stages, reads=True)
    assert engine.loaded == [item.name for item in inventory(1)]
    assert any(path.startswith(ID.stage(1)) for path in opened)
    assert any(path.startswith(ID.stage(0)) for path in opened) is others


def test_without_a_layout_in_the_manifest_the_files_of_all_stages_are_read(kept: Path, opened: list[str]) -> None:
    store = Store.open(str(kept))
    manifest = load_manifest(store, ID)
    (kept / ID.manifest).unlink()
    commit(store, Manifest(ID, "run", 1, manifest.stages, ""))
    opened.clear()
    load_checkpoint(Engine(9, stage=1), (str(kept), 0, 5), 1, 2, reads=True)
    assert any(path.startswith(ID.stage(0)) for path in opened)


def test_a_rank_that_does_not_read_opens_nothing(kept: Path, opened: list[str]) -> None:
    engine = Engine()
    load_checkpoint(engine, (str(kept), 0, 5), 0, 2, reads=False)
    assert engine.loaded is None and opened == []


def test_an_incomplete_checkpoint_is_refused_before_the_engine_changes(kept: Path) -> None:
    next((kept / ID.stage(1)).glob("*.distcp")).unlink()
    engine = Engine()
    with pytest.raises(CheckpointError, match=r"stage-0001/p000.*\.distcp is missing"):
        load_checkpoint(engine, (str(kept), 0, 5), 0, 2, reads=True)
    with pytest.raises(CheckpointError, match="has no manifest"):
        load_checkpoint(engine, (str(kept), 0, 6), 0, 2, reads=True)
