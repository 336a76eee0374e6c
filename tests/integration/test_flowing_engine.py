"""Flowing rounds with the real engine: the reference follows them, and the losses of routes show wrong work."""

from __future__ import annotations

import statistics
from dataclasses import replace

import pytest

from actors.interface.fault_schedule import Lie
from actors.steps.averaging import allreduce
from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.round_trace import Timing
from actors.steps.pipeline.messages import Backward
from actors.steps.shared import effects
from benchmarks.cheating.checked_run import SourceCode
from benchmarks.open.engine_world import OpenEngineWorld, open_spec
from benchmarks.open.garbage import rounds_until_out
from orchestrator.config.run_config import RunConfig
from orchestrator.run.reference.local_steps import ReplicatedModel
from orchestrator.run.reference.routes import decided_routes
from orchestrator.run.reference.training import train_steps
from orchestrator.testing.network import Quality
from sharding.config import DENSE, OptimizerConfig
from tests.sharding.support.engines import one_rank

__all__ = ["one_rank"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]


def exact_spec(stages, steps, microbatches):
    spec = open_spec(stages, steps, microbatches)
    return replace(
        spec,
        model=replace(spec.model, hidden_size=16, intermediate_size=32),
        codec=DENSE,
        averaging=replace(spec.averaging, interval=4, bits=32),
        optimizer=OptimizerConfig("adamw", lr=3e-3, eps=1e-5, max_grad_norm=0.5, warmup_steps=2),
        train=replace(spec.train, seq_len=8, validate_every=8, validation_microbatches=1),
    )


def assert_reference_follows(world):
    spec = world.spec
    sections = ("model", "optimizer", "train", "codec", "averaging", "layout")
    config = RunConfig(**{name: getattr(spec, name) for name in sections})
    reference = ReplicatedModel(config, decided_routes(world.decisions, config, config.steering))
    expected = []
    train_steps(reference, spec.optimizer, spec.train, SourceCode(spec), expected.append, config.codec_steps)
    records = [world.invariants.steps[step] for step in range(spec.train.steps)]
    for record, step in zip(records, expected[:-1], strict=True):
        assert record.loss == pytest.approx(step.loss, rel=1e-5), step.step
        assert (record.validation_loss or 0) == pytest.approx(step.validation_loss or 0, rel=1e-5)
        assert (record.tokens, record.dropped_tokens) == pytest.approx((step.tokens, step.dropped_tokens), abs=1)
    held = world.weights()
    for name, values in reference.weights().items():
        assert (held[name] - values).abs().max() <= 1e-5 * values.abs().max(), name


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.large) for seed in range(2, 15))])
def test_the_reference_follows_a_kill_a_freeze_a_newcomer_lost_gradients_and_a_killed_leader(seed):
    with OpenEngineWorld(seed, exact_spec(3, 28, 6), 3) as world:
        world.loses = lambda sender, message: isinstance(message, Backward) and message.index == 9
        world.reach(6)
        world.crash(world.contributors(1)[0])
        world.reach(10)
        world.pause(world.contributors(0)[0], 15.0)
        newcomer = world.contribute()
        world.reach(18)
        world.crash(world.named(world.rounds[-1].leader))
        world.finish()
        assert_reference_follows(world)
        assert world.rounds[-1].work[newcomer.name] and len({record.leader for record in world.rounds}) > 1
        timings = {timing for record in world.rounds for timing in record.local_steps.trace.timing_table().flat}
        assert timings >= {0, Timing.BACKWARD, Timing.BACKWARD | Timing.FORWARD_EARLY, sum(Timing)}


def test_the_reference_follows_an_average_that_resumes_without_a_part(monkeypatch):
    monkeypatch.setattr(allreduce, "WINDOW", 1)
    monkeypatch.setattr("actors.steps.averaging.formats.chunk_size", lambda length, replicas: 80)
    with OpenEngineWorld(1, exact_spec(2, 12, 6), 2) as world:
        world.reach(5)

        def is_late_slice(effect):
            message = effect.message if isinstance(effect, effects.Send) else None
            if not isinstance(message, GradientSlice):
                return False
            # Only an average that has lasted for a minimum timeout resumes.
            world.network.quality = slow if message.chunk < 40 else usual
            return message.chunk >= 40

        usual = world.network.quality
        slow = Quality(1.5, 0.02)
        world.contributors(0)[0].skips = is_late_slice
        world.finish()
        assert any(chunks.first_chunk for chunks in world.rounds[1].local_steps.trace.averages)
        assert_reference_follows(world)


def test_a_stage_with_a_single_replica_takes_the_mean_of_what_it_has_counted():
    spec = exact_spec(2, 8, 3)
    with OpenEngineWorld(1, replace(spec, layout=replace(spec.layout, replicas=1)), 0) as world:
        world.loses = lambda sender, message: 5 <= message.index < 9  # which includes a whole step
        world.finish()
        assert all(record.dropped_tokens for record in world.rounds)
        assert_reference_follows(world)


def test_a_member_that_sends_noise_after_each_first_step_is_out_and_loses_its_credit():
    spec = exact_spec(2, 40, 6)
    spec = replace(
        spec, optimizer=replace(spec.optimizer, lr=0.02), train=replace(spec.train, microbatch_size=32, seq_len=16)
    )
    spoiled_rounds = []
    for seed in (1, 2, 3):  # the evidence is statistical, so one seed says little about the time that it takes
        with OpenEngineWorld(seed, spec, 2) as world:
            world.commit(3)
            spoiled_rounds.append(rounds_until_out(world, world.named("c0"), Lie.LATER_NOISE))
            world.commit(len(world.rounds) + 1)
            assert list(world.out_for_losses) == ["c0"]
            assert all(record.work["c1"] and not record.work.get("c0") for record in world.rounds[-2:])
    assert statistics.median(spoiled_rounds) <= 3


def test_a_lost_microbatch_in_each_step_costs_neither_other_work_nor_inner_steps():
    with OpenEngineWorld(1, exact_spec(2, 8, 20), 4) as world:
        world.loses = lambda sender, message: message.index % 20 == 7
        world.finish()
        record = world.rounds[-1]
    assert record.tokens == 19 * record.dropped_tokens
    timings = record.local_steps.trace.timing_table()[-1]
    for name in ("s1r0", "s1r1"):
        places = {index // 20 - bool(timings[index] & Timing.BACKWARD_EARLY) for index in record.work[name]}
        assert places == {0, 1, 2, 3}
