"""With the real engine and rounds of 32 local steps, checks hold nothing against honest members."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.interface.spec import ParticipantSpec
from actors.steps.shared.setup import ConsensusConfig
from actors.steps.shared.verdict import differs, is_local
from benchmarks.cheating import checked_run
from benchmarks.cheating.full_rounds import EightSamples
from sharding.config import AveragingConfig, CodecConfig
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]

ROUNDS = AveragingConfig(32, 4, growth=0.0)


def honest_run(spec: ParticipantSpec, speeds: dict[str, float]) -> checked_run.Seen:
    """Train for three rounds, and assert that nobody is accused of anything."""

    class Run(checked_run.CheckedRun):
        def _start(self, *given, **named):
            self.speeds = speeds
            super()._start(*given, **named)

    seen = Run(0, replace(spec, consensus=ConsensusConfig(0, 0.02))).play(96)
    assert [kind for kind in ("convicted", "work-disputed", "part-refused") if seen.events[kind]] == []
    return seen


def test_replicas_that_drift_apart_at_a_loss_near_zero_are_not_convicted(monkeypatch) -> None:
    monkeypatch.setattr(checked_run, "SourceCode", EightSamples)
    monkeypatch.setattr(checked_run, "STAGES", 2)
    spec = checked_run.spec_of(4000, 0.02, ROUNDS, CodecConfig("quantized"))
    optimizer = replace(spec.optimizer, lr=0.005, warmup_steps=10)
    spec = replace(spec, model=replace(spec.model, num_layers=2), optimizer=optimizer)
    differing = [one for one in honest_run(spec, {"s0r0": 0.2, "s1r0": 0.2}).findings if differs(*one)]
    assert differing and all(is_local(*one) for one in differing)


@pytest.mark.parametrize("replicas", [2, 3])
def test_a_replica_that_is_forty_times_as_fast_as_the_others_keeps_its_round(replicas: int, monkeypatch) -> None:
    monkeypatch.setattr(checked_run, "STAGES", 1)
    monkeypatch.setattr(checked_run, "REPLICAS", replicas)
    spec = checked_run.spec_of(4000, 0.02, ROUNDS)
    spec = replace(
        spec,
        model=replace(spec.model, num_layers=1, hidden_size=32, intermediate_size=32),
        mesh=replace(spec.mesh, profile="wan"),
        optimizer=replace(spec.optimizer, lr=0.002, warmup_steps=100),
        train=replace(spec.train, num_microbatches=16),
    )
    assert honest_run(spec, {"s0r0": 10.0, "s0r1": 0.25, "s0r2": 0.25}).commit == 96
