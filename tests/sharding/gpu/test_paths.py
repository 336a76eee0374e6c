"""A card keeps what it has room for, and replicas on all paths train together."""

from __future__ import annotations

import multiprocessing
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from actors.shards.shard import Shard
from actors.steps.shared.verdict import differs
from benchmarks.cheating import checked_run
from orchestrator.testing import shards as simulated_shards
from sharding.config import AveragingConfig, CodecConfig, ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.model import fusions
from sharding.plan import keeping
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig
from tests.sharding.gpu.processes import on_gpus

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
MODEL = ModelConfig(vocab_size=64, hidden_size=64, num_layers=6, intermediate_size=96, family="qwen3")
IDS = np.random.default_rng(0).integers(0, 64, (1, 32)).astype(np.int32)
BLOCKS = 3


def three_in_flight(gpu, rank, rendezvous, rooms, **settings):
    """For cards with room for this many blocks each, return the gradient, the products and the bytes offloaded."""
    local = LocalConfig(device="cuda", activation_checkpointing="auto", compile="auto", **settings)
    train = TrainConfig(num_microbatches=3, microbatch_size=1, seq_len=32)
    stage = partition(MODEL, 2, [BLOCKS, BLOCKS])[0]
    engine = StageEngine(
        EngineSpec(model=MODEL, stage=stage, local=local, train=train, rank=rank, rendezvous=rendezvous)
    )
    assert "without compiled kernels" in engine.compilation.take_notice()
    room = engine._passes._room
    found = []
    for blocks in rooms:
        others = gpu.card.memory_bytes - room.spare_bytes()
        gpu.card = replace(gpu.card, memory_bytes=others + round(blocks[rank] * 32 * room._sizes.block))
        engine.discard()
        with mock.patch.object(keeping, "UNUSED_SHARE", 0), gpu.counting() as counts:
            sent = [engine.forward((0, index), IDS, True, IDS) for index in range(3)]
            for index in range(3):
                engine.backward((0, index), sent[index])
        offloaded = sum(size for place, size in counts.bytes_at.items() if place.startswith("accelerators"))
        found.append((engine.export_gradient().tobytes(), counts.calls["mm"], offloaded))
    return found


def test_a_card_recomputes_and_offloads_only_what_it_has_no_room_for():
    ((*_, none, some, all_),) = on_gpus(three_in_flight, [[0], [0], [4.5], [12]])
    gradients, products, offloaded = zip(none, some, all_, strict=True)
    assert len(set(gradients)) == 1
    assert [(count - products[-1]) / 6 for count in products] == [9, 5, 0], "the blocks that were recomputed"
    assert offloaded[0] > offloaded[1] > offloaded[2] == 0


def test_ranks_with_unequal_room_recompute_the_same_blocks():
    rooms = [[0, 0], [0, 0], [12, 1.5]]
    for _, none, some in on_gpus(partial(three_in_flight, tensor_parallel=2), rooms, ranks=2):
        assert some[:2] == (none[0], none[1] - 6)


def serve(gpu, rank, rendezvous, pipe):
    """Answer a `Remote`, until its pipe is closed."""
    spec, settings = pipe.recv()
    held = {"engine": StageEngine(settings)}
    held["shard"] = Shard(spec, 0, held["engine"])
    with suppress(EOFError), gpu.counting() as counts:
        while request := pipe.recv():
            owner, name, arguments = request
            value = getattr(held[owner], name)
            pipe.send(value if arguments is None else value(*arguments))
    return counts.operations


class Remote:
    """The engine or the shard of the process that has the mock GPU. DeepSpeed knows one kind of device a process."""

    def __init__(self, pipe, owner, kind):
        self._pipe, self._owner, self._kind = pipe, owner, kind
        self.errors = SimpleNamespace(failure=None)  # the run has no custom part, and the real one cannot be sent

    def _ask(self, name, arguments):
        self._pipe.send((self._owner, name, arguments))
        return self._pipe.recv()

    def __getattr__(self, name):
        is_method = callable(getattr(self._kind, name, None))
        return (lambda *arguments: self._ask(name, arguments)) if is_method else self._ask(name, None)


@pytest.mark.parametrize("backend", ["eager", pytest.param("inductor", marks=pytest.mark.large)])
def test_eager_compiled_and_mocked_replicas_share_a_stage_with_equal_hashes_and_no_conviction(backend, monkeypatch):
    monkeypatch.setattr(fusions, "BACKEND", backend)
    monkeypatch.setattr(checked_run, "STAGES", 2)
    spec = checked_run.spec_of(
        4000, 0.5, AveragingConfig(2, 4, growth=0.0), CodecConfig("transform", ratio=4, rotate=True)
    )
    spec = replace(
        spec,
        model=replace(spec.model, num_layers=2, family="qwen3", mask_documents=True, separator_id=ord("\n")),
        optimizer=OptimizerConfig("muon", lr=0.003),
        train=replace(spec.train, num_microbatches=3, microbatch_size=1),
    )
    ours, theirs = multiprocessing.Pipe()
    compiled = []

    def make(own, settings):
        if own.name == "s1r1":
            engine = StageEngine(replace(settings, local=replace(settings.local, compile=True)))
            compiled.extend(engine.compilation.chosen)
            return engine
        if own.name == "s1r2":
            local = LocalConfig(device="cuda", dtype="bf16", activation_checkpointing="auto")
            ours.send((replace(own, tokens=None), replace(settings, local=local)))
            return Remote(ours, "engine", StageEngine)
        return StageEngine(settings)

    def shard(own, rank, engine):
        return Remote(ours, "shard", Shard) if isinstance(engine, Remote) else Shard(own, rank, engine)

    monkeypatch.setattr(simulated_shards, "Shard", shard)
    with ThreadPoolExecutor(1) as pool, ours:
        card = pool.submit(on_gpus, serve, theirs)
        card.add_done_callback(lambda _: theirs.close())
        try:
            run = checked_run.CheckedRun(0, spec, make)
            seen = run.play(10)
        finally:
            with suppress(OSError):
                ours.send(None)
            assert card.result()[0] > 0
    records = [decision.record for decision in run.invariants.decisions.values() if decision.record]
    names = ("s1r0", "s1r1", "s1r2")
    assert compiled and seen.commit == 10 and len(records) >= 5
    assert all(len({record.hashes[name] for name in names}) == 1 for record in records)
    assert all(any(record.work.get(name) for record in records) for name in names)
    assert [kind for kind in ("convicted", "work-disputed", "part-refused") if seen.events[kind]] == []
    assert seen.findings and not any(differs(*finding) for finding in seen.findings)
