"""What a cluster's step takes of the bus and of a GPU's memory. Each rank is a process with the mock GPU."""

from __future__ import annotations

import pickle
import time
from dataclasses import replace
from itertools import count, product
from pathlib import Path

import numpy as np
import pytest

from actors.interface.spec import DirectAccess
from actors.shards.direct import loans
from actors.shards.direct.start import start_links
from actors.shards.operations import combine
from actors.shards.shard import Shard
from actors.steps.shared import effects
from actors.steps.shared.arrays import KeptGradient
from actors.steps.shared.endpoints import Endpoint
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from orchestrator.config.loading import load
from orchestrator.run.participants.specs import participant_spec
from sharding.engine.accumulator import sum_of_squares
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.plan.partition import trained_parameters
from sharding.sections import Sections
from tests.sharding.gpu.processes import on_gpus

pytestmark = [pytest.mark.slow, pytest.mark.connected]
MODEL = "vocab_size=512 hidden_size=256 intermediate_size=512 num_heads=4 num_kv_heads=2 num_layers=2"
ROWS, TOKENS, WIDTH = 2, 32, 256
SCALARS = 256
"""Bytes that a step may read: its loss, a norm, checksums, and whether values are finite."""


class Rank:
    """Does what the step protocol tells one rank, and meets the others through files."""

    def __init__(self, process, folder, stages, replicas, local):
        settings = [f"model.{one}" for one in MODEL.split()] + [f"local.{one}" for one in local]
        settings += [f"layout.stages={stages}", f"layout.replicas={replicas}", "layout.max_model_share=1.0"]
        settings += [f"train.microbatch_size={ROWS}", f"train.seq_len={TOKENS}", "train.num_microbatches=2"]
        config = load(None, [*settings, "local.dtype=bf16", "codec.dtype=bf16", "optimizer.warmup_steps=0"])
        self.places = list(product(range(stages), range(replicas), range(config.local.world_size)))
        self.stage, self.replica, self.rank = self.places[process]
        self.folder, self.rounds = Path(folder).parent, count()
        self.name = name_of(self.stage, self.replica)
        spec = participant_spec(config, self.name, self.stage, self.replica, "")
        spec = replace(spec, local=replace(spec.local, device="cuda"), direct=DirectAccess("127.0.0.1", self.name))
        place = {"stage": spec.stage, "rank": self.rank, "rendezvous": f"{folder}-{self.name}"}
        engine = StageEngine(EngineSpec(**Sections.taken_from(spec), **place))
        endpoint = Endpoint(1 + self.stage * replicas + self.replica, (), b"secret")
        self.direct = start_links(spec, self.rank, engine, endpoint, "")
        self.engine = engine
        self.shard = Shard(spec, self.rank, engine, self.direct)
        self.parameters = trained_parameters(spec.model, spec.stage) / spec.local.world_size
        self.replicas = tuple(name_of(self.stage, replica) for replica in range(replicas))
        for peer, ranks in self.meet((endpoint, self.direct.address)).items():
            if peer != self.name:
                known = replace(ranks[0][0], addresses=tuple(address for _, address in ranks), split=self.direct.split)
                assert self.direct.handle(effects.OpenLink(peer, known)).result().failure is None

    def meet(self, value):
        """Return the value of each rank of each participant."""
        number = next(self.rounds)
        written = self.folder / f"new {self.name} {self.rank}"
        written.write_bytes(pickle.dumps(value))
        written.rename(self.folder / f"{number} {self.name} {self.rank}")
        found = {}
        for stage, replica, rank in self.places:
            while not (path := self.folder / f"{number} {name_of(stage, replica)} {rank}").exists():
                time.sleep(0.005)
            found.setdefault(name_of(stage, replica), []).append(pickle.loads(path.read_bytes()))
        return found

    def compute(self, kind, step, index, tensors, reader=""):
        job = Job(kind, step, index, Purpose.TRAIN, (), 2 * step + index, tests_values=True, reader=reader)
        return self.shard.compute(job, tensors)[0]

    def fetch(self, step, peer, sent):
        tensors = self.meet(sent)[peer][0]
        if tensors:
            assert self.direct.handle(effects.FetchTensor(1, step, peer, 0, tensors[0])).result().failure is None
        return tensors

    def microbatch(self, step, index):
        ids = np.random.default_rng([step, index, self.replica]).integers(0, 512, (ROWS, TOKENS), np.int32)
        neighbour = name_of(1 - self.stage, self.replica)
        if self.places[-1][0] == 0:
            self.compute(JobKind.LOSS, step, index, (ids, ids))
        elif self.stage == 0:
            self.meet(self.compute(JobKind.FORWARD, step, index, (ids, ids), neighbour))
            self.compute(JobKind.BACKWARD, step, index, self.fetch(step, neighbour, ()))
        else:
            self.meet(self.compute(JobKind.LOSS, step, index, self.fetch(step, neighbour, ()), neighbour))

    def step(self, step):
        """Return the checksum of the parameters afterwards."""
        for index in range(2):
            self.microbatch(step, index)
        is_alone = len(self.replicas) == 1
        self.shard.execute(effects.ExportGradient(step, step + 1, alone=is_alone, stays=not is_alone))
        if is_alone:  # ranks with slices put them together only for a reader; the plan counts that apart from links
            sum_of_squares(self.engine.kept_gradient)
        else:
            averaged = self.shard.execute(effects.AverageGradient(step, step + 1, (step,), self.replicas))
            assert combine(self.meet(averaged)[self.name]).failure is None
        self.shard.execute(effects.ApplyUpdate(step, KeptGradient(step + 1, 1.0), 1.0))
        self.shard.execute(request := effects.HashParameters(step, is_checksum=True))
        return combine(self.meet(self.shard.finish(request))[self.name]).parameter_hash


def name_of(stage, replica):
    return f"s{stage}r{replica}"


def two_steps(gpu, process, folder, *layout):
    rank = Rank(process, folder, *layout)
    first = rank.step(0)
    with gpu.counting() as counts:
        second = rank.step(1)
    return rank.parameters, (first, second), counts


def test_no_gradient_and_no_activation_reaches_the_host():
    results = on_gpus(two_steps, 2, 2, [], ranks=4)
    for _, _, counts in results:
        assert counts.to_host_bytes <= SCALARS, counts.bytes_at
        assert counts.to_device_bytes < 2 * ROWS * TOKENS * WIDTH, "less than one activation: only token ids"
    checksums = [one for _, one, _ in results]
    assert checksums[0] == checksums[1] and checksums[2] == checksums[3]
    assert len({*checksums[0], *checksums[2]}) == 4


@pytest.mark.parametrize("local", [[], ["data_parallel=2", "zero_stage=2"], ["tensor_parallel=2"]], ids=str)
def test_a_second_replica_costs_a_rank_at_most_four_bytes_a_parameter(local):
    ranks = 2 if local else 1
    alone = on_gpus(two_steps, 1, 1, local, ranks=ranks)
    together = on_gpus(two_steps, 1, 2, local, ranks=2 * ranks)
    for (parameters, _, before), (_, _, counts) in zip(2 * alone, together, strict=True):
        assert counts.peak_bytes - before.peak_bytes <= 4 * parameters
        assert counts.to_host_bytes <= before.to_host_bytes + SCALARS, counts.bytes_at
    assert together[0][1] == together[ranks][1] != alone[0][1]


def lend_and_borrow(gpu, process, folder, *layout):
    """After a common step, the last replica takes the state again from the two others, and all make another step."""
    loans.SMALLEST_PART = 1024
    rank = Rank(process, folder, *layout)
    lender, helper, borrower = rank.replicas
    first = rank.step(0)
    if rank.name != borrower:
        rank.shard.execute(effects.Lend(1, None) if rank.name == lender else effects.Lend(None, None, shared=1))
    rank.meet(None)
    loaded = None
    if rank.name == borrower:
        loaded = rank.shard.execute(effects.LoadState(1, lender, is_checksum=True, helpers=(helper,)))
    rank.meet(None)
    return first, loaded, rank.step(1)


def test_a_state_from_a_lender_and_a_helper_trains_on_with_equal_bits():
    results = on_gpus(lend_and_borrow, 1, 3, [], ranks=3)
    first, loaded, _ = results[-1]
    assert (loaded.parameter_hash, loaded.helpers) == (first, ("s0r1",))
    assert len({second for _, _, second in results}) == 1
