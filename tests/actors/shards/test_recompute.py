"""A twin's pass with the real engine: it finds what the replica has sent, and leaves no trace."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from actors.interface.fault_schedule import Lie
from actors.shards.operations import combine
from actors.shards.recompute import recompute
from actors.shards.shard import Shard
from actors.steps.shared import effects
from actors.steps.shared.arrays import tensors_digest
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from actors.steps.shared.verdict import TOLERANCE, distance
from benchmarks.cheating.checked_run import EXACT, SourceCode, spec_of
from benchmarks.cheating.plain_run import new_shard
from sharding.config import DENSE, AveragingConfig, CodecConfig
from tests.sharding.support.engines import one_rank

__all__ = ["one_rank"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]


def shard_of(stage: int, averaging=EXACT, codec=DENSE) -> Shard:
    return new_shard(spec_of(8, 1.0, averaging, codec), stage)


def passed(shards: list[Shard], index: int = 0) -> list[effects.Recompute]:
    """Send a microbatch through three stages and back; return the request that checks each."""

    def compute(stage: int, kind: JobKind, tensors: tuple) -> tuple:
        return shards[stage].compute(Job(kind, 0, index, Purpose.TRAIN, ()), tensors)[0]

    sample = SourceCode(shards[0]._spec).microbatch(0, index)
    x = [(sample[:, :-1], sample[:, 1:])]
    for stage in (0, 1):
        x.append(compute(stage, JobKind.FORWARD, x[-1]))
    last = compute(2, JobKind.LOSS, x[2])
    middle = compute(1, JobKind.BACKWARD, last)
    compute(0, JobKind.BACKWARD, middle)
    tensors = [(x[0], x[1], (), ()), (x[1], x[2], last, middle), (x[2], (), (), last)]
    return [effects.Recompute(1, 0, index, *four, b"seed") for four in tensors]


def distances(found) -> list[float]:
    return [
        distance(*(row.astype("<f4").tobytes() for row in pair)) for pair in zip(found.claimed, found.own, strict=True)
    ]


@pytest.mark.parametrize("codec", [DENSE, CodecConfig("transform")], ids=lambda codec: codec.name)
def test_a_twin_gets_the_same_and_counts_nothing(codec: CodecConfig) -> None:
    shards = [shard_of(stage, codec=codec) for stage in range(3)]
    for shard, request in zip(shards, passed(shards), strict=True):
        before = shard.execute(effects.ExportGradient(0, 1))
        found = shard.execute(replace(request, index=1))
        assert max(distances(found)) < 1e-4 and found.own.any()
        after = shard.execute(effects.ExportGradient(0, 2))
        assert after.counted == {0} and np.array_equal(after.values, before.values) and after.squares > 0


def test_a_twin_that_has_taken_inner_steps_uses_the_common_weights_and_keeps_its_own() -> None:
    shards = [shard_of(stage, AveragingConfig(4, growth=0.0)) for stage in range(3)]
    request, twin = passed(shards)[1], shards[1]
    twin.execute(effects.InnerStep(3))
    own, flying = twin._engine.checks.copy_weights(), Job(JobKind.FORWARD, 1, 0, Purpose.TRAIN, ())
    twin.compute(flying, request.given)
    assert max(distances(twin.execute(request))) < 1e-6 < max(distances(twin.execute(replace(request, common=False))))
    assert all(np.array_equal(own[name], values) for name, values in twin._engine.checks.copy_weights().items())
    assert twin.compute(replace(flying, kind=JobKind.BACKWARD), request.gradient)[0]


def test_a_twin_finds_nothing_if_the_member_was_given_other_token_ids_than_the_corpus_has() -> None:
    shards = [shard_of(stage) for stage in range(3)]
    request = passed(shards)[0]
    assert np.isfinite(shards[0].execute(replace(request, given_digest=tensors_digest(request.given))).own).all()
    assert np.isnan(shards[0].execute(replace(request, given_digest=b"other")).own).all()


def test_the_projections_of_data_parallel_ranks_add_up_and_show_other_labels() -> None:
    shards = [shard_of(stage) for stage in range(3)]
    honest = passed(shards)[1]
    shards[1].execute(effects.Cheat(Lie.FLIP))
    request, twin = passed(shards, 1)[1], shard_of(1)
    spec = replace(twin._spec, local=replace(twin._spec.local, data_parallel=2))
    whole, parts = twin.execute(request), combine([recompute(twin._twin, spec, rank, request) for rank in (0, 1)])
    assert np.allclose(parts.own, whole.own, atol=1e-4) and distances(parts) == pytest.approx([2, 2], abs=1e-3)
    relabelled = replace(honest, sent=(*honest.sent[:-1], honest.sent[-1][::-1]))
    assert distances(twin.execute(relabelled))[0] > TOLERANCE
    labels_BT = honest.sent[-1].copy()
    labels_BT[0, 0] ^= 1
    one_label = replace(honest, sent=(*honest.sent[:-1], labels_BT))
    claims = [recompute(twin._twin, spec, rank, one_label).claimed for rank in (0, 1)]
    assert all(np.isnan(one[0]).any() and not one[1].any() for one in claims), "no rank has a backward pass alone"


def test_a_twin_has_no_finding_about_a_nan() -> None:
    shards = [shard_of(stage) for stage in range(3)]
    request = passed(shards)[1]
    found = shards[1].execute(replace(request, returned=(request.returned[0] * np.nan,)))
    assert distances(found)[0] < 1e-4, "the activation is still checked"
    assert np.isnan(found.own[1]).any()
