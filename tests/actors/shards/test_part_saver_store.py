"""A shard writes its part of a checkpoint while it computes, with slow and failing stores."""

from __future__ import annotations

import json
import threading
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from actors.shards.storage import part_saver
from actors.shards.storage.part_saver import PartSaver, finalize_parts, load_checkpoint
from checkpoint.commit import commit
from checkpoint.format.errors import StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.receipts import StageReceipt
from checkpoint.storage.store import Store
from sharding.engine.interface import StateOwner
from tests.actors.shards.test_part_saver import failure
from tests.checkpoint.support.small_checkpoint import inventory, values


class Engine(StateOwner):
    """An engine whose updates change its state in place."""

    def __init__(self, stage: int, number: int) -> None:
        self._boxes = inventory(stage)
        self.state = {item.name: values(item, number).clone() for item in self._boxes}

    def state_inventory(self) -> Any:
        """Return the names and shapes of its tensors."""
        return self._boxes

    def named_state(self, names: Collection[str] | None = None) -> Iterator[tuple[Any, torch.Tensor]]:
        """Yield its tensors, without copies."""
        return ((item, self.state[item.name]) for item in self._boxes if names is None or item.name in names)

    def load_named_state(self, tensors: Any) -> None:
        """Load a state."""
        self.state = {item.name: tensor.clone() for item, tensor in tensors}

    def update(self) -> None:
        """Change the state, as an update does."""
        for tensor in self.state.values():
            tensor.add_(1)


def saved(url: str, engine: Engine, saver: PartSaver, number: int) -> bytes:
    """Write the whole stage in two parts, and finalize it."""
    receipts = []
    for part in range(2):
        saver.begin((url, 0, number), 0, part, 2, f"writer-{part}", copy=False)
        receipts.append(saver.wait(0, number, part))
    return finalize_parts(engine, (url, 0, number), 0, receipts)


def test_a_state_is_saved_while_the_engine_works(tmp_path: Path) -> None:
    url, lock = str(tmp_path), threading.Lock()
    engine = Engine(0, 5)
    saver = PartSaver(engine, lock)
    stage = StageReceipt.from_json(json.loads(saved(url, engine, saver, 5)))
    store = Store.open(url)
    commit(store, Manifest(CheckpointId(0, 5), "run", 1, (stage,), "", layout={"stages": 1}))
    other = Engine(0, 9)
    load_checkpoint(other, (url, 0, 5), 0, 1, reads=True)
    wanted = Engine(0, 5).state
    assert all(torch.equal(other.state[name], tensor) for name, tensor in wanted.items())


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """A store whose writes wait for this event."""
    opened = threading.Event()
    right = Store.put

    def put(self: Store, path: str, data: Any) -> None:
        opened.wait(30)
        right(self, path, data)

    monkeypatch.setattr(Store, "put", put)
    yield opened
    opened.set()


def test_an_update_does_not_wait_for_the_store_and_does_not_change_what_is_written(
    tmp_path: Path, slow: threading.Event
) -> None:
    url, lock = str(tmp_path), threading.Lock()
    engine = Engine(0, 5)
    saver = PartSaver(engine, lock)
    with lock:
        saver.begin((url, 0, 5), 0, 0, 1, "writer", copy=False)
    with lock:
        saver.detach()
        engine.update()
    slow.set()
    receipt = saver.wait(0, 5, 0)
    stage = StageReceipt.from_json(json.loads(finalize_parts(engine, (url, 0, 5), 0, [receipt])))
    commit(Store.open(url), Manifest(CheckpointId(0, 5), "run", 1, (stage,), "", layout={"stages": 1}))
    other = Engine(0, 9)
    load_checkpoint(other, (url, 0, 5), 0, 1, reads=True)
    assert all(torch.equal(other.state[name], tensor) for name, tensor in Engine(0, 5).state.items())


def test_a_part_is_given_up_when_the_next_one_is_due(tmp_path: Path, slow: threading.Event) -> None:
    lock, engine = threading.Lock(), Engine(0, 5)
    saver = PartSaver(engine, lock)
    for number in (5, 6):
        with lock:
            saver.begin((str(tmp_path), 0, number), 0, 0, 1, "writer", copy=True)
    assert failure(saver) == "its part was not written before the next checkpoint began"
    slow.set()
    assert isinstance(saver.wait(0, 6, 0), bytes)


@pytest.mark.parametrize("error", [StoreError("no answer"), RuntimeError("out of threads"), OSError(28, "full")])
def test_an_error_costs_only_the_part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    lock, engine = threading.Lock(), Engine(0, 5)
    saver = PartSaver(engine, lock)

    def broken(*given: Any, **named: Any) -> Any:
        raise error

    with monkeypatch.context() as context:
        context.setattr(part_saver, "write_in_steps", broken)
        saver.begin((str(tmp_path), 0, 5), 0, 0, 1, "writer", copy=False)
        assert str(error) in failure(saver)
    with lock:
        saver.detach()
        engine.update()
    saver.begin((str(tmp_path), 0, 6), 0, 0, 1, "writer", copy=False)
    assert isinstance(saver.wait(0, 6, 0), bytes)
