"""A middle stage with the real engine meets values that are not finite. With several ranks, only the last one does."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from actors.interface.fault_schedule import Lie
from actors.shards.shard import Shard
from actors.steps.shared import effects
from actors.steps.shared.shard_jobs import Job, JobKind, NotFinite, Purpose
from benchmarks.cheating.checked_run import SourceCode, settings_of, spec_of
from sharding.config import AveragingConfig, CodecConfig
from sharding.engine.engine import StageEngine
from sharding.plan.partition import partition
from tests.sharding.support.moves import ONE, Place


def check_glitches(codec: CodecConfig, place: Place = ONE, **local) -> None:
    """Raise AssertionError unless each such value is found, and leaves no trace. A collective call."""
    spec = spec_of(8, 0.0, AveragingConfig(2, growth=0.0), codec)
    layout = replace(place.local, **local)
    step = max(spec.codec_steps.calibrating, default=0) + 1
    is_flaky = place.rank == layout.world_size - 1
    shards = []
    for stage in partition(spec.model, 3):
        own = replace(spec, stage=stage)
        engine = StageEngine(replace(settings_of(own), local=layout, rank=place.rank, rendezvous=place.rendezvous))
        shards.append(Shard(own, 0, engine))
    first, middle, last = shards

    def compute(shard, kind, tensors, index=0, *, tests=True):
        return shard.compute(Job(kind, step, index, Purpose.TRAIN, (), tests_values=tests), tensors)[0]

    def spoilt(shard, kind, tensors):
        """Return what a modified client sends."""
        shard._twin.distort = (lambda values, _: values * np.nan) if is_flaky else None
        sent = compute(shard, kind, tensors, tests=False)
        shard._twin.distort = None
        return sent

    def work():
        compute(middle, JobKind.FORWARD, x)
        compute(middle, JobKind.BACKWARD, gradient)

    def export():
        part = middle.execute(effects.ExportGradient(step, 1, length=2))
        middle.execute(effects.Discard())
        return part

    sample = SourceCode(spec).microbatch(0, 0)
    tokens = (sample[:, :-1], sample[:, 1:])
    x = compute(first, JobKind.FORWARD, tokens)
    y = compute(middle, JobKind.FORWARD, x)
    gradient = compute(last, JobKind.LOSS, y)
    for _ in range(2):  # the second time has forgotten its moments, as all later ones have
        work()
        clean = export()
    assert clean.is_finite and clean.values.any()

    work()
    assert not compute(middle, JobKind.FORWARD, spoilt(first, JobKind.FORWARD, tokens), 1)
    assert middle.not_finite is NotFinite.INPUT
    compute(middle, JobKind.FORWARD, x, 1)
    assert not compute(middle, JobKind.BACKWARD, spoilt(last, JobKind.LOSS, y), 1)
    assert middle.not_finite is NotFinite.INPUT
    assert np.array_equal(export().values, clean.values), "a refused input costs no work"

    passes = [(middle, JobKind.FORWARD, x), (middle, JobKind.BACKWARD, gradient)]
    for shard, kind, tensors in (*passes, (last, JobKind.LOSS, y), (last, JobKind.EVALUATE, y)):
        compute(middle, JobKind.FORWARD, x)
        if is_flaky:
            shard.execute(effects.Cheat(Lie.NAN))
        compute(shard, kind, tensors)
        assert shard.not_finite is (NotFinite.RESULT if is_flaky else None)
        middle.execute(effects.Discard())

    work()
    if is_flaky:
        middle._engine._accumulator._sum[:] = np.inf
    middle.execute(effects.InnerStep(step))
    assert all(map(np.array_equal, compute(middle, JobKind.FORWARD, x, 1, tests=False), y, strict=True)), (
        "the weights are unchanged"
    )
    compute(middle, JobKind.FORWARD, x, 2)
    assert middle.not_finite is NotFinite.RESULT
    assert not export().is_finite

    work()
    assert middle.not_finite is None
    assert np.array_equal(export().values, clean.values)
