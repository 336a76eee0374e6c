"""Two shards behind `RayShardGroup`, without Ray: calls and results are pickled, and run in the order of the calls."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import pickle
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest
import ray

from actors.shards import actor_log, process, ray_group, shard
from actors.shards.group import BuiltStage, JobResult, ShardFailedError, ShardLostError, ShardTimes
from actors.shards.process import ShardProcess
from actors.shards.ray_group import RayShardGroup
from actors.shards.shard import Shard
from actors.shards.shard_actor import ShardActor
from actors.shards.storage.state_saver import StateWritten
from actors.steps.shared import effects, events
from actors.steps.shared.shard_jobs import Job, JobKind, NotFinite, Purpose
from checkpoint.config import CheckpointConfig
from sharding.local_config import LocalConfig
from sharding.plan.partition import partition
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.runtime.numpy_model import base_spec

ShardClass: Any = ShardActor.__ray_metadata__.modified_class  # type: ignore[attr-defined]


class UnconnectedEngine(NumpyEngine):
    """One of several ranks. Those that do not read a state would get it from the first one; here they keep theirs."""

    def load_named_state(self, tensors: Any) -> None:
        """Load the state on the rank that reads it."""
        if tensors is not None:
            super().load_named_state(tensors)

    def peak_memory(self) -> int:
        """Return 0: unknown."""
        return 0


class LocalShard(ShardProcess):
    """A shard with the simulation's engine."""

    def _build(self, endpoint) -> BuiltStage:
        engine = self._engine = UnconnectedEngine(self._spec, 0)
        self._shard = Shard(self._spec, self._rank, engine)
        count = engine.parameters_count
        return BuiltStage(engine.parameter_hash(), count, count, engine.state_inventory(), (os.getpid(),))

    def listen(self) -> str:
        return ""

    def _times(self) -> ShardTimes:
        return ShardTimes()


class Handle:
    """What Ray returns for an actor: `handle.method.remote(...)` gives an awaitable."""

    def __init__(self, actor: Any) -> None:
        self.actor, self.dead, self.hangs = actor, False, False
        self.error: Exception | None = None
        self.unanswered: list[asyncio.Future[Any]] = []

    def __getattr__(self, name: str) -> Any:
        return SimpleNamespace(remote=lambda *given: self._call(name, pickle.loads(pickle.dumps(given))))

    def _call(self, name: str, given: Any) -> asyncio.Future[Any]:
        future = asyncio.get_running_loop().create_future()
        if name == "watch" or self.hangs:
            self.unanswered.append(future)
        elif self.dead or self.error:
            future.set_exception(self.error or ray.exceptions.ActorDiedError())
        else:
            future.set_result(pickle.loads(pickle.dumps(getattr(self.actor, name)(*given))))
        return future

    def die(self) -> None:
        """End its process, so that all calls fail."""
        self.dead = True
        for future in self.unanswered:
            future.set_exception(ray.exceptions.ActorDiedError())


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Callable[..., tuple[RayShardGroup, list[Handle]]]:
    """Makes a group of two data parallel ranks of the last of two stages, each of one or more tensor parallel ranks."""
    handles: list[Handle] = []

    def shards(options, number, descriptions) -> list[Handle]:
        started = [Handle(ShardClass(description)) for description in descriptions]
        handles.extend(started)
        return started

    monkeypatch.setattr(process, "ShardProcess", LocalShard)
    monkeypatch.setattr(process, "load_engine", lambda: None)
    # That thread lives as long as its process, and would print into the output of later tests.
    monkeypatch.setattr(actor_log, "keep_logging", lambda describe: None)
    room: Any = SimpleNamespace(shards=shards, released=None)
    monkeypatch.setattr(ray, "kill", lambda actor, no_restart: None)
    made = base_spec(2, 1, microbatch_size=4)
    spec = dataclasses.replace(
        made,
        name="ann",
        stage=partition(made.model, 2)[1],
        folder=str(tmp_path),
        local=LocalConfig(data_parallel=2),
        checkpoint=CheckpointConfig(url=str(tmp_path / "store")),
    )

    def make(tensor_parallel: int = 1, data_parallel: int = 2, **fields: Any) -> tuple[RayShardGroup, list[Handle]]:
        local = dataclasses.replace(spec.local, tensor_parallel=tensor_parallel, data_parallel=data_parallel)
        return RayShardGroup(dataclasses.replace(spec, local=local, **fields), room, "", lambda reason: None), handles

    return make


@pytest.mark.parametrize("way", ["Ray", "socket"])
def test_a_microbatch_is_shared_by_the_ranks_and_its_results_are_joined(group: Any, way: str, monkeypatch) -> None:
    if way == "socket":
        monkeypatch.delattr(LocalShard, "listen")

    async def scene() -> None:
        shards, _ = group()
        built = await shards.build()
        assert built.processes == (os.getpid(),) * 2 and built.gradient_length == 2 * built.parameters
        x, labels = np.ones((4, 3, 4), np.float32), np.ones((4, 3), np.int32)
        loss = await shards.run(Job(JobKind.LOSS, 0, 0, Purpose.TRAIN, ()), (x, labels))
        assert loss.tensors[0].shape == x.shape and loss.loss > 0 and loss.seconds > 0
        evaluated = await shards.run(Job(JobKind.EVALUATE, 0, 0, Purpose.VALIDATE, ()), (x, labels))
        assert evaluated.tensors == () and evaluated.loss == pytest.approx(loss.loss)
        weights = await shards.run(Job(JobKind.WEIGHTS, 0, 0, Purpose.TRAIN, ()), ())
        assert weights.tensors == (), "it needs nothing but what the ranks have kept"
        gradient = await shards.submit(effects.ExportGradient(0, 7))
        assert isinstance(gradient, events.GradientExported) and gradient.counted == frozenset({0})
        assert len(gradient.values) == built.gradient_length
        assert await shards.submit(effects.Discard()) is None
        applied = await shards.submit(effects.ApplyUpdate(0, gradient.values, 1.0))
        assert isinstance(applied, events.Applied) and applied.parameter_hash != built.parameter_hash
        shards.close()

    asyncio.run(scene())


def test_a_kept_gradient_and_a_hash_beside_the_step_give_what_the_shared_vector_gives(
    group: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard, "HASH_AT_ONCE", 0)

    async def step(*, alone: bool, discard: bool = False) -> tuple[float, str]:
        shards, _ = group()
        await shards.build()
        batch = np.ones((4, 3, 4), np.float32), np.ones((4, 3), np.int32)
        await shards.run(Job(JobKind.LOSS, 0, 0, Purpose.TRAIN, ()), batch)
        gradient = (await shards.submit(effects.ExportGradient(0, 1, alone=alone))).values
        if alone:
            assert (await shards.submit(effects.ExportGradient(0, 2, alone=True))).values == gradient
        if discard:  # the decision names a gradient that was reported before
            await shards.submit(effects.Discard())
            await shards.run(Job(JobKind.LOSS, 0, 1, Purpose.TRAIN, ()), (2 * batch[0], batch[1]))
            assert (await shards.submit(effects.ExportGradient(0, 3, alone=True))).values.number == 3
        assert await shards.submit(effects.ApplyUpdate(0, gradient, 0.5)) == events.Applied(0, "")
        hashed = await shards.submit(effects.HashParameters(1))
        shards.close()
        return gradient.sum_of_squares if alone else float(gradient @ gradient), hashed.parameter_hash

    squares, expected = asyncio.run(step(alone=False))
    for discard in (False, True):
        assert asyncio.run(step(alone=True, discard=discard)) == (pytest.approx(squares), expected)


def test_what_a_card_has_rounded_comes_through_shared_memory_and_outlasts_the_next_export(group, monkeypatch) -> None:
    def rounded(shard, exported, rounding, room):
        if not rounding.key[0]:
            return None
        room[:] = rounding.key[0]
        return room

    async def scene() -> list[Any]:
        shards, _ = group(data_parallel=1)
        await shards.build()
        requests = [effects.ExportGradient(0, n, rounding=effects.PartRounding(3, (n, 0), 5)) for n in range(3)]
        answers = [await shards.submit(request) for request in requests]
        shards.close()
        return [answer.rounded for answer in answers]

    monkeypatch.setattr(Shard, "_rounded", rounded)
    without_card, first, second = asyncio.run(scene())
    assert without_card is None and first.tolist() == [1] * 5 and second.tolist() == [2] * 5


def test_tensor_parallel_ranks_get_the_same_sequences_and_their_result_counts_once(group: Any) -> None:
    async def result(tensor_parallel: int) -> JobResult:
        shards, handles = group(tensor_parallel)
        await shards.build()
        random = np.random.default_rng(0)
        x, labels = random.normal(size=(4, 3, 4)).astype(np.float32), random.integers(0, 4, (4, 3), np.int32)
        found = await shards.run(Job(JobKind.LOSS, 0, 0, Purpose.TRAIN, ()), (x, labels))
        shards.close()
        assert len(handles) == 2 * tensor_parallel
        handles.clear()
        return found

    expected, found = asyncio.run(result(1)), asyncio.run(result(3))
    assert found.loss == expected.loss
    assert np.array_equal(found.tensors[0], expected.tensors[0])


def test_states_and_checkpoints_are_saved_and_loaded(group: Any) -> None:
    async def scene() -> None:
        shards, _ = group()
        built = await shards.build()
        written = await shards.submit(effects.ExportState(0))
        assert isinstance(written, StateWritten)
        os.rename(written.path, written.path.replace("exported", "fetched"))
        loaded = await shards.submit(effects.LoadState(0))
        assert loaded == events.StateLoaded(0, built.parameter_hash)
        assert await shards.submit(effects.SaveSnapshot(0, 0)) is None
        assert await shards.submit(effects.LoadSnapshot(0, 0)) == events.StateRestored(0, built.parameter_hash)
        saved = await shards.submit(effects.SavePart(0, 0, 0, 1))
        assert isinstance(saved, events.PartSaved)
        complete = await shards.submit(effects.FinalizeStage(0, 0, (saved.receipt,)))
        assert isinstance(complete, events.StageFinalized)
        unusable = await shards.submit(effects.FetchCheckpoint(0, 0, first=False))
        assert isinstance(unusable, events.CheckpointUnusable), "it has no manifest yet"
        shards.close()

    asyncio.run(scene())


def test_what_follows_an_update_waits_until_a_fetched_average_is_copied(
    group: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    copied = threading.Event()

    def copy(target: Any, values: Any) -> None:
        assert copied.wait(30)
        target[:] = values

    monkeypatch.setattr(np, "copyto", copy)

    async def scene() -> None:
        shards, handles = group()
        built = await shards.build()
        average = np.ones(built.gradient_length, np.float32)
        operations = [effects.ApplyUpdate(0, average, 1.0), effects.SaveSnapshot(0, 1), effects.ExportGradient(1, 1)]
        running = [asyncio.create_task(shards.submit(operation)) for operation in operations]
        await asyncio.sleep(0)
        asyncio.get_running_loop().call_soon(copied.set)  # the event loop runs meanwhile
        await asyncio.gather(*running)
        assert [handle.actor._process._engine.commit for handle in handles] == [1, 1]
        assert await shards.submit(effects.LoadSnapshot(0, 1)) == events.StateRestored(
            1, handles[0].actor._process._engine.parameter_hash()
        ), "it is of the state after the update"
        shards.close()

    asyncio.run(scene())


def test_an_error_in_one_rank_does_not_wait_for_the_others(group: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other rank is in a collective call, which the failed one never joins."""
    monkeypatch.setattr(ray_group, "DEATH_NOTICE_S", 0.01)

    async def scene() -> None:
        shards, (first, second) = group()
        await shards.build()
        first.hangs, second.error = True, MemoryError("no room for 8 MB")
        with pytest.raises(ShardFailedError, match=r"^shard 1: MemoryError: no room for 8 MB$"):
            await shards.submit(effects.ExportGradient(0, 0))
        shards.close()

    asyncio.run(scene())


def test_a_dead_shard_is_named_even_if_another_one_loses_its_connection_first(group: Any) -> None:
    async def scene() -> None:
        shards, (first, second) = group()
        await shards.build()
        first.error, second.hangs = RuntimeError("connection closed by peer"), True
        operation = asyncio.create_task(shards.submit(effects.ExportGradient(0, 0)))
        await asyncio.sleep(0)
        second.die()
        with pytest.raises(ShardLostError, match="lost shard 1"):
            await operation
        shards.close()

    asyncio.run(scene())


def test_an_operation_of_a_dead_shard_names_it(group: Any) -> None:
    async def scene() -> None:
        shards, handles = group()
        await shards.build()
        handles[1].dead = True
        with pytest.raises(ShardLostError, match=r"lost shard 1 of ann \(stage 1\): its process died"):
            await shards.submit(effects.Discard())
        shards.close()

    asyncio.run(scene())


def test_nothing_leaves_if_one_rank_has_a_nan(group: Any) -> None:
    async def scene() -> None:
        shards, handles = group(tensor_parallel=2)
        await shards.build()
        await handles[-1].execute.remote(effects.Cheat("nan"))
        job = Job(JobKind.LOSS, 0, 0, Purpose.TRAIN, (), tests_values=True)
        result = await shards.run(job, (np.ones((4, 3, 4), np.float32), np.ones((4, 3), np.int32)))
        assert (result.tensors, result.not_finite) == ((), NotFinite.RESULT)
        shards.close()

    asyncio.run(scene())


@pytest.mark.parametrize(("users", "wanted"), [({}, "1"), ({"TORCH_DISABLE_NATIVE_JIT": "0"}, "0")])
def test_a_shard_in_any_cluster_needs_no_c_compiler_unless_its_user_has_chosen_so(
    users: dict[str, str], wanted: str
) -> None:
    with mock.patch.dict(os.environ, users, clear=True):
        LocalShard(base_spec(2, 1), 0, "", mock.Mock())
        assert os.environ["TORCH_DISABLE_NATIVE_JIT"] == wanted


@pytest.mark.parametrize(
    ("case", "is_kept"),
    [("healthy", True), ("in use", False), ("hangs", False), ("dead", False), ("club", False), ("two ranks", False)],
)
def test_the_next_group_gets_released_processes_only_if_they_are_free(group: Any, monkeypatch, case, is_kept) -> None:
    killed: list[Handle] = []
    monkeypatch.delattr(LocalShard, "listen")
    monkeypatch.setattr(ray, "kill", lambda actor, no_restart: killed.append(actor))
    monkeypatch.setattr(ShardClass, "release", lambda self: "a tensor is still in use" if case == "in use" else "")
    monkeypatch.setattr(ray_group, "RELEASE_S", 0.05 if case == "hangs" else 60)
    ranks = 2 if case == "two ranks" else 1

    async def scene() -> None:
        first, handles = group(data_parallel=ranks, is_supervised=case != "club")
        await first.build()
        handles[0].hangs, handles[0].dead = case == "hangs", case == "dead"
        first.release()
        second, _ = group(data_parallel=ranks)
        await second.build()
        assert (len(handles), killed) == ((1, []) if is_kept else (2 * ranks, handles[:ranks]))
        assert isinstance(await second.submit(effects.HashParameters(1)), events.ParametersHashed)
        with pytest.raises(ShardLostError):
            await first.submit(effects.HashParameters(2))
        second.close()

    asyncio.run(scene())
