"""One process serves several stages, one after the other, with the real engine, sockets and direct links."""

from __future__ import annotations

import asyncio
import os
import threading
import time
import weakref
from dataclasses import replace
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch

from actors.interface.spec import DirectAccess
from actors.shards.direct_channel import DirectChannel
from actors.shards.release import Remains
from actors.steps.shared import effects
from actors.steps.shared.endpoints import Endpoint
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from sharding.plan.partition import partition
from tests.actors.shards.saving_ranks import MODEL, participant
from tests.actors.shards.test_ray_group import ShardClass
from tests.sharding.gpu.processes import on_gpus

MOVES = 4


def stage_of(index, folder, device):
    spec = participant("adamw/zero1", 1, folder)
    model = replace(MODEL, num_layers=2)
    local = replace(spec.local, device=device, compile=False)
    layout = replace(spec.layout, stages=2)
    direct = DirectAccess("127.0.0.1", "ann")
    return replace(spec, model=model, layout=layout, stage=partition(model, 2)[index], local=local, direct=direct)


async def serve(actor, spec):
    """Build a stage, and leave it in the middle of a step."""
    actor.assign(spec, 0, "")
    calls, links = await DirectChannel.open(actor.listen()), await DirectChannel.open(actor.listen_beside())
    built = await calls.call("build", Endpoint(1, (), b"secret"))
    assert (await links.call("link", effects.OpenLink("ann", built.endpoint))).failure is None
    await calls.call("execute", effects.ApplyUpdate(0, np.ones(built.gradient_length, np.float32), 1.0))
    await calls.call("execute", effects.HashParameters(1))
    if spec.stage.embedding:
        tokens = np.zeros((1, spec.train.seq_len), np.int32)
        await calls.call("run", Job(JobKind.FORWARD, 1, 0, Purpose.TRAIN, ()), (tokens, tokens))
    await calls.call("execute", effects.SaveSnapshot(0, 1))
    calls.close()
    links.close()


def moves(gpu, rank, rendezvous, device):
    os.environ["GLOO_SOCKET_IFNAME"] = ""
    actor = ShardClass("a shard")
    process = psutil.Process()
    found = []
    for move in range(MOVES):
        asyncio.run(serve(actor, stage_of(move % 2, Path(rendezvous).parent, device)))
        engine = weakref.ref(actor._process._engine)
        before = torch.cuda.memory_allocated()
        assert actor.release() == ""
        assert engine() is None
        assert os.environ["GLOO_SOCKET_IFNAME"] == ""
        for thread in threading.enumerate():
            if thread.name.startswith(("hash", "link-wait")):  # a release does not wait for these
                thread.join(5)
        deadline = time.monotonic() + 5
        while found and process.num_threads() > found[0][0] and time.monotonic() < deadline:  # Gloo's end last
            time.sleep(0.05)
        found.append((process.num_threads(), process.num_fds(), before, torch.cuda.memory_allocated()))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_nothing_of_a_stage_is_left_after_a_move(device):
    [found] = on_gpus(moves, device)
    threads, files, before, after = zip(*found, strict=True)
    assert max(threads[2:]) <= max(threads[:2])
    assert max(files[2:]) <= max(files[:2])
    if device == "cuda":
        assert max(after) < min(before) / 10


def test_what_is_still_in_use_is_named():
    kept = torch.nn.Linear(1, 1)
    assert Remains([kept], "cpu", 2).clear(0.0) == "a Linear is still in use"
