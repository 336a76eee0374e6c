"""Activations between a link and the ranks. The ranks are threads, behind their real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import resource
import threading
from types import SimpleNamespace

import numpy as np
import psutil
import pytest

from actors.shards import direct_channel, handover
from actors.shards.direct_channel import listen
from actors.shards.group import JobResult, ShardFailedError
from actors.shards.shared_tensors import MIN_SHARED, SharedTensors, find_shared
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from actors.transport.security.identity import Owner
from benchmarks.state.passes import group_of
from tests.actors.transport import helpers
from tests.actors.transport.helpers import Bulk, Pair, close, connected, soon, start

JOB = Job(JobKind.FORWARD, 0, 0, Purpose.TRAIN, ())
WIDTH = MIN_SHARED // 4 + 3


class Rank:
    """Stashes its inputs, as an engine does. Its results have other types and sizes, and one has gaps."""

    def __init__(self, returns=True):
        self.stashed = []
        self.returns = returns
        self.may_run = threading.Event()
        self.may_run.set()

    def run(self, job, tensors):
        self.may_run.wait()
        self.stashed.append(tensors)
        return JobResult(computed(tensors) if self.returns else (), 0.0, 0.0)


def computed(tensors):
    x = tensors[0]
    return (x[:, :-2].astype(np.uint8), 2 * x, x[:, ::1000], *tensors[1:])


def activation(memory, rows, seed=0):
    x = memory.new(4 * rows * WIDTH).view(np.float32).reshape(rows, WIDTH)
    x[:] = np.random.default_rng(seed).integers(100, size=x.shape)
    return x, np.arange(rows, dtype=np.int32)


def assert_equal(found, expected):
    assert [(one.dtype, one.shape) for one in found] == [(one.dtype, one.shape) for one in expected]
    assert all(map(np.array_equal, found, expected, strict=True))


@contextlib.asynccontextmanager
async def running(ranks, tensor_parallel=1, overlaps=True, context_parallel=1):
    group = await group_of([listen(rank, overlaps=overlaps) for rank in ranks], tensor_parallel, context_parallel)
    try:
        yield group
    finally:
        for channel in group._channels.values():
            channel.close()


@pytest.fixture
def pickled(monkeypatch):
    """The size of each message that has passed a socket."""
    sizes = []
    pieces = direct_channel._pieces

    def counted(value):
        found = pieces(value)
        sizes.append(sum(map(len, found)))
        return found

    monkeypatch.setattr(direct_channel, "_pieces", counted)
    return sizes


@pytest.fixture(params=["anonymous memory", "temporary files"])
def platform(request, monkeypatch, tmp_path):
    if request.param == "temporary files":
        monkeypatch.setattr("sharding.anonymous_files._memfd_create", None)


@pytest.mark.parametrize(("data", "tensor", "rows"), [(1, 1, 2), (8, 1, 8), (3, 1, 7), (2, 2, 3)])
def test_ranks_get_their_rows_and_the_result_is_whole_without_a_pickle(platform, pickled, data, tensor, rows):
    async def scene():
        memory = SharedTensors()
        ranks = [Rank(returns=rank % tensor == 0) for rank in range(data * tensor)]
        inputs = [activation(memory, rows, seed) for seed in range(3)]
        async with running(ranks, tensor, overlaps=data > 1) as group:
            results = await asyncio.gather(*(group.run(JOB, tensors) for tensors in inputs))
        for tensors, result in zip(inputs, results, strict=True):
            assert_equal(result.tensors, computed(tensors))
            assert all(find_shared(one) and one.flags.aligned for one in result.tensors), "nothing was joined here"
        assert np.array_equal(np.concatenate([rank.stashed[2][0] for rank in ranks[::tensor]]), inputs[2][0])

    asyncio.run(scene())
    assert max(pickled) < 2000


@pytest.mark.parametrize("streams", [0, 2])
def test_a_link_receives_only_activations_into_shared_memory_and_sends_results_from_it(
    tmp_path, monkeypatch, pickled, streams
):
    monkeypatch.setattr(helpers, "STREAMS", streams)

    async def scene():
        owner = Owner.create(tmp_path / "owner")
        ann, bob = [await start(owner, tmp_path, name) for name in ("ann", "bob")]
        bob.transport.new_activation = SharedTensors().new
        await connected(ann, bob)
        x = np.array(activation(SharedTensors(), 4)[0])
        await ann.transport.send(bob.peer.peer_id, Bulk(0), [x], deadline=soon())
        await ann.transport.send(bob.peer.peer_id, Pair(0), [x, x], deadline=soon())
        await bob.events.message_count(2)
        (_, _, received), (_, _, averaged) = bob.events.messages
        assert find_shared(received[0]) and not find_shared(averaged[0])
        async with running([Rank(), Rank()]) as group:
            result = await group.run(JOB, received)
            assert group._handovers.memory.nbytes < 2 * x.nbytes, "it holds the result, and no copy of the input"
        await bob.transport.send(ann.peer.peer_id, Bulk(1), [result.tensors[1]], deadline=soon())
        await ann.events.message_count(1)
        assert_equal(ann.events.messages[0][2], [2 * x])
        await close(ann, bob)

    asyncio.run(scene())
    assert max(pickled) < 2000


def test_an_activation_in_private_memory_is_not_pickled_either(pickled):
    async def scene():
        tensors = tuple(np.asfortranarray(one) for one in activation(SharedTensors(), 4))
        async with running([Rank(), Rank()]) as group:
            assert_equal((await group.run(JOB, tensors)).tensors, computed(tensors))

    asyncio.run(scene())
    assert max(pickled) < 2000


def test_memory_is_used_again_and_nobody_sees_that():
    async def scene():
        memory = SharedTensors()
        rank = Rank()
        async with running([rank]) as group:
            kept = (await group.run(JOB, activation(memory, 2))).tensors[1][1]
            open_files = []
            for seed in range(1, 12):
                await group.run(JOB, activation(memory, 2, seed))
                open_files.append(psutil.Process().num_fds())
            first = activation(SharedTensors(), 2)
            assert_equal(rank.stashed[0], first)
            assert np.array_equal(kept, 2 * first[0][1])
            assert memory.nbytes <= 2 * first[0].nbytes and open_files[-1] <= open_files[2]

    gc.disable()  # no reference cycle may keep a message
    try:
        asyncio.run(scene())
    finally:
        gc.enable()


def test_the_memory_of_a_job_that_was_given_up_serves_no_other_while_a_rank_may_use_it():
    async def scene():
        memory = SharedTensors()
        rank = Rank()
        rank.may_run.clear()
        async with running([rank], overlaps=False) as group:
            jobs = [asyncio.create_task(group.run(JOB, activation(memory, 2, seed))) for seed in range(2)]
            await asyncio.sleep(0)
            for job in jobs:
                job.cancel()
            await asyncio.wait(jobs)
            del jobs, job
            gc.collect()
            later = activation(memory, 2, 2)
            bystander = group._handovers.memory.new(MIN_SHARED)
            bystander[:] = 7
            rank.may_run.set()
            assert_equal((await group.run(JOB, later)).tensors, computed(later))
        assert_equal(rank.stashed[1], activation(memory, 2, 1))
        assert (bystander == 7).all()

    asyncio.run(scene())


def test_files_follow_the_sizes_and_never_add_up():
    memory = SharedTensors()
    for size in (1, 3, 9, 1, 4, 20, 2):
        held = [memory.new(size * MIN_SHARED) for _ in range(3)]
        assert len({find_shared(one)[0] for one in held}) == 3
        del held
    assert memory.nbytes <= 3 * 20 * MIN_SHARED
    memory.shrink()
    assert memory.nbytes == 0 and find_shared(memory.new(MIN_SHARED - 1)) is None


def test_a_peer_that_floods_takes_only_a_share_of_the_descriptors(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (64, 64))
    memory = SharedTensors()
    held = [memory.new(MIN_SHARED) for _ in range(6)]
    assert [find_shared(one) is not None for one in held] == [True] * 4 + [False] * 2


def test_on_a_full_disk_without_anonymous_memory_tensors_pass_the_socket(monkeypatch, caplog):
    monkeypatch.setattr("sharding.anonymous_files._memfd_create", None)
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_blocks=16_384, f_bavail=16_384, f_frsize=4096))

    async def scene():
        tensors = activation(SharedTensors(), 4)
        caplog.clear()
        async with running([Rank(), Rank()]) as group:
            for _ in range(2):
                assert_equal((await group.run(JOB, tensors)).tensors, computed(tensors))

    asyncio.run(scene())
    assert caplog.text.count("no memory can be shared") == 1


def test_a_result_is_whole_if_only_one_rank_cannot_write_it(monkeypatch):
    write = handover._write

    def failing_for_the_first(descriptor, place, tensor):
        if not place.offset:
            raise OSError("no room")
        write(descriptor, place, tensor)

    monkeypatch.setattr(handover, "_write", failing_for_the_first)

    async def scene():
        tensors = activation(SharedTensors(), 4)
        async with running([Rank(), Rank()]) as group:
            assert_equal((await group.run(JOB, tensors)).tensors, computed(tensors))

    asyncio.run(scene())


def test_a_job_that_fails_leaves_the_next_one_its_own_memory():
    async def scene():
        memory = SharedTensors()
        async with running([Rank()]) as group:
            with pytest.raises(ShardFailedError, match="indices"):
                await group.run(JOB, (memory.new(MIN_SHARED),))
            tensors = activation(memory, 2)
            assert_equal((await group.run(JOB, tensors)).tensors, computed(tensors))

    asyncio.run(scene())


@pytest.mark.parametrize("width", [2, WIDTH], ids=["pickled", "shared"])
def test_context_parallel_ranks_get_and_return_their_tokens_of_activations_but_whole_labels_and_columns(width):
    class Doubling(Rank):
        def run(self, job, tensors):
            self.stashed.append(tensors)
            return JobResult((2 * tensors[0], tensors[0][:, :, :1].astype(np.uint8), *tensors[1:]), 1.5, 0.0)

    async def scene():
        ranks = [Doubling() for _ in range(4)]
        x = np.random.default_rng(0).integers(100, size=(3, 5, width)).astype(np.float32)
        labels = np.arange(15, dtype=np.int32).reshape(3, 5)
        columns = labels[:, :, None] + 7
        async with running(ranks, context_parallel=2) as group:
            result = await group.run(JOB, (x, labels, columns))
        assert_equal(result.tensors, (2 * x, x[:, :, :1].astype(np.uint8), labels, columns))
        assert result.loss == 1.5, "each rank reports the loss of its whole rows"
        assert_equal(ranks[0].stashed[0], (x[:2, :3], labels[:2], columns[:2]))
        assert_equal(ranks[3].stashed[0], (x[2:, 3:], labels[2:], columns[2:]))

    asyncio.run(scene())
