"""Local steps with whole participants: the outer rule under faults, planted bugs, stores, and the real engine."""

from __future__ import annotations

import os
import sysconfig
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from actors.interface.spec import ParticipantSpec
from actors.steps.pipeline.counted_microbatches import CountedMicrobatches
from actors.steps.shared import effects
from checkpoint.config import CheckpointConfig
from orchestrator.config.run_config import RunConfig
from orchestrator.run.reference.local_steps import ReplicatedModel
from orchestrator.run.reference.routes import RoundRoutes
from orchestrator.run.reference.training import ReferenceStep, train_steps
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.network import Quality
from orchestrator.testing.real_engine import real_engine
from sharding.config import AveragingConfig, CodecConfig, ModelConfig, OptimizerConfig
from sharding.plan.codec_steps import CodecSteps
from tests.effort import by_effort
from tests.integration.helpers import finish
from tests.sharding.support.engines import one_rank
from tests.worlds.runtime import seeds
from tests.worlds.runtime.faults import begin
from tests.worlds.runtime.numpy_engine import NumpyEngine, NumpyLoss
from tests.worlds.runtime.numpy_model import FINGERPRINT, Reference, base_spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.seeds import many
from tests.worlds.trace import Violation

__all__ = ["one_rank"]
pytestmark = pytest.mark.slow


def local(stages: int, replicas: int, interval: int = 4, **train: Any) -> ParticipantSpec:
    spec = base_spec(stages, replicas, **{"steps": 12, "num_microbatches": 4, **train})
    return replace(spec, averaging=AveragingConfig(interval, growth=0.0))


def reach(world: RuntimeWorld, step: int) -> None:
    world.until(lambda: any(home.participant and home.participant.step >= step for home in world.up()), 600)


def test_all_invariants_hold_in_rounds_with_random_faults() -> None:
    count = by_effort(quick=1, usual=1, long=200)
    reached, broken = many(partial(seeds.one, interval=4), range(count), os.cpu_count() or 2)
    assert not broken, broken[0]
    assert reached["ended: all committed"] >= 0.9 * count


def with_a_lost_replica() -> None:
    with RuntimeWorld(3, [2, 2], local(2, 2, 6), compute_s=1.0) as world:
        reach(world, 3)
        begin(world, WorldFault(world.now, "kill", ("s1r0",), 0.0))
        assert world.settle(600) == ""


def test_a_round_that_is_applied_twice_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    right = NumpyEngine.apply_round
    monkeypatch.setattr(NumpyEngine, "apply_round", lambda *given: (right(*given), right(*given)))
    with pytest.raises(Violation, match="of commit 6 with an error of"):
        with_a_lost_replica()


def test_a_share_that_stays_with_a_lost_replica_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other replica repeats its microbatches, and weights its own change as if they were not its own."""
    right = NumpyEngine.export_round

    def export(self: NumpyEngine, step: int, length: int, out: Any = None) -> Any:
        return right(self, step, length) * np.float32(0.75 if len(self.counted) == 4 * length else 1.0)

    with_a_lost_replica()
    monkeypatch.setattr(NumpyEngine, "export_round", export)
    with pytest.raises(Violation, match="of commit 6 with an error of"):
        with_a_lost_replica()


def test_a_leader_that_keeps_the_work_of_a_lost_replica_commits_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes what anybody has ever counted for done."""
    right = CountedMicrobatches.missing

    def missing(self: CountedMicrobatches, indices: Any) -> list[int]:
        return [index for index in right(self, indices) if index not in self.ever_counted]

    monkeypatch.setattr(CountedMicrobatches, "missing", missing)
    with pytest.raises(Violation, match=r"gave up: step 0 was not committed|waited"):
        with_a_lost_replica()


def test_a_stop_in_a_round_is_resumed_with_another_interval_and_layout(tmp_path: Path) -> None:
    saved = CheckpointConfig(str(tmp_path), interval=100)
    with RuntimeWorld(0, [2, 2], replace(local(2, 2, 8, steps=16), checkpoint=saved), compute_s=1.0) as world:
        world.may_end = True
        reach(world, 11)
        for home in world.up():
            home.inside(partial(home.runtime.stop, "enough", save=True))
        world.until(lambda: all(home.runtime.failure for home in world.up()), 60, "the stop")
        commit, held = max(world.invariants.steps) + 1, world.named("s0r0").shards.engine.values()
    assert 12 <= commit <= 13
    resumed = replace(saved, resume=saved.url, resume_commit=commit, resume_timeline=0, first_timeline=1)
    with RuntimeWorld(1, [3], replace(local(1, 3, 2, steps=16), checkpoint=resumed)) as world:
        assert world.settle(600) == ""
        assert world.invariants.steps[commit].round == (commit, commit + 2)
        began = world.invariants._rounds.parameters((), commit)
        assert all(np.array_equal(began[name], values) for name, values in held.items())


@pytest.mark.parametrize("interval", [8, pytest.param(32, marks=pytest.mark.large)])
def test_a_joiner_works_within_three_rounds_over_the_links_of_bench_wan(interval: int, monkeypatch) -> None:
    """Stages of 1.5 M parameters, 1 Mbit/s, 15 kB a microbatch and direction, fp32 averages. Nothing is computed."""
    x = (np.zeros((1, 3, 1216), np.float32),)
    monkeypatch.setattr(NumpyEngine, "forward", lambda *_: x)
    monkeypatch.setattr(NumpyEngine, "backward", lambda self, key, _, count: self.counted.add(key))
    monkeypatch.setattr(NumpyEngine, "loss", lambda self, key, *_, **__: self.counted.add(key) or NumpyLoss(1.0, x))
    train = {"num_microbatches": 32, "microbatch_size": 1, "validate_every": 0, "local_snapshot_interval": 0}
    spec = local(2, 2, interval, steps=10 * interval, **train)
    spec = replace(spec, model=replace(spec.model, hidden_size=1216), mesh=replace(spec.mesh, profile="wan"))
    links, rounds = Quality(0.025, 0.0, up_bytes_per_s=125e3), {}

    def watch(home: Any, effect: Any) -> None:
        if home.name == "guest" and isinstance(effect, effects.LoadState | effects.Compute):
            rounds.setdefault(type(effect), home.participant.step / interval)

    with RuntimeWorld(0, [2, 2], spec, links, 512 / 1200, training=Reference([], [], [], [])) as world:
        world.until(lambda: len(world.invariants.steps) >= 2 * interval, 3000)
        world.run(5.0 * interval)
        world.watch = watch
        world.arrive("guest")
        for peer in world.homes:
            world.network.limit_downlink(peer, 125e3)
        world.until(lambda: effects.Compute in rounds, 3000, "the work of the guest")
    print(f"the state in round {rounds[effects.LoadState]:.2f}, work in round {rounds[effects.Compute]:.2f}")  # noqa: T201
    assert rounds[effects.Compute] - rounds[effects.LoadState] <= 3


class SourceCode:
    """Implements `TokenSource` with the bytes of Python's own modules."""

    fingerprint = FINGERPRINT

    def __init__(self, spec: ParticipantSpec) -> None:
        files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        text = np.frombuffer(b"".join(path.read_bytes() for path in files), np.uint8) % 128
        size, length = spec.train.microbatch_size, spec.train.seq_len + 1
        samples = np.random.default_rng(0).permutation(text[: len(text) // length * length].reshape(-1, length))
        self._microbatches = samples[: len(samples) // size * size].reshape(-1, size, length).astype(np.int32)
        self._count = spec.train.num_microbatches

    def microbatch(self, step: int, index: int) -> Any:
        return self._microbatches[step * self._count + index]

    def validation(self, index: int) -> Any:
        return self._microbatches[-1 - index]


def llama(width: int, layers: int) -> ModelConfig:
    sizes = {"hidden_size": width, "num_layers": layers, "intermediate_size": 3 * width}
    return ModelConfig(vocab_size=128, num_heads=2, num_kv_heads=2, **sizes)


@pytest.mark.usefixtures("one_rank")
def test_a_mesh_with_local_steps_equals_the_reference_that_follows_its_routes() -> None:
    optimizer = OptimizerConfig("adamw", lr=3e-3, eps=1e-5, max_grad_norm=0.5, warmup_steps=2)
    spec = local(2, 2, steps=14, num_microbatches=3, seq_len=8, validate_every=9)
    spec = replace(spec, model=llama(16, 2), optimizer=optimizer, averaging=AveragingConfig(4, growth=1.0))
    tokens = SourceCode(spec)
    with RuntimeWorld(0, [2, 2], spec, compute_s=0.1, engine=real_engine, tokens=lambda: tokens) as world:
        finish(world)
        records = [world.invariants.steps[step] for step in range(15)]
        held = {name: values for home in world.up() for name, values in home.shards.engine.full_parameters()}

    def route(record: Any, index: int) -> tuple[str, ...]:
        return tuple(sorted((name for name in record.counted if index in record.counted[name]), key=record.stages.get))

    rounds = [
        RoundRoutes(first, [[route(record, index) for index in range(3)] for record in records[first:end]])
        for first, end in sorted({record.round for record in records[:-1]})
    ]
    assert [len(one.steps) for one in rounds] == [1, 2, 3, 3, 3, 2]
    sections = ("model", "optimizer", "train", "codec", "averaging", "layout")
    reference = ReplicatedModel(RunConfig(**{name: getattr(spec, name) for name in sections}), rounds)
    expected: list[ReferenceStep] = []
    train_steps(reference, optimizer, spec.train, tokens, expected.append, CodecSteps())
    for figure in ("loss", "validation_loss", "lr"):
        found = [getattr(record, figure) or 0.0 for record in records]
        assert found == pytest.approx([getattr(step, figure) or 0.0 for step in expected], rel=1e-5)
    for name, values in reference.weights().items():
        assert (held[name] - values).abs().max() <= 1e-5 * values.abs().max(), name


@pytest.mark.usefixtures("one_rank")
def test_both_sides_of_a_boundary_keep_the_same_codec_after_a_round_with_repeats() -> None:
    spec = local(2, 2, 6, steps=18, seq_len=8, validate_every=0, local_snapshot_interval=0)
    optimizer, codec = OptimizerConfig("adamw", lr=1e-2), CodecConfig(name="transform")
    spec = replace(spec, model=llama(64, 2), optimizer=optimizer, codec=codec)
    tokens = SourceCode(spec)
    with RuntimeWorld(0, [2, 2], spec, compute_s=0.1, engine=real_engine, tokens=lambda: tokens) as world:
        reach(world, 9)
        begin(world, WorldFault(world.now, "kill", ("s1r0",), 0.0))
        finish(world)
        learns = [one.codec_learns for one in world.invariants.decisions.values() if one.record and one.record.tokens]
        engines = [world.named(name).shards.engine for name in ("s0r0", "s1r1")]
        sides = [[values for one, values in engine.named_state() if ".codec." in one.name] for engine in engines]
    assert learns == [True, False, True]
    errors = [float((one - other).abs().max() / one.abs().max()) for one, other in zip(*sides, strict=True)]
    assert max(errors) < 1e-5, "the sides add the same sums in another order"


def final_loss(seed: int, *, kills: bool) -> tuple[float, int]:
    """Train with nine participants; return the last validation loss, and how many were killed."""
    train = {"steps": 480, "num_microbatches": 6, "microbatch_size": 4, "seq_len": 48, "validation_microbatches": 96}
    spec = local(3, 3, **train, validate_every=480, local_snapshot_interval=0)
    optimizer = OptimizerConfig("adamw", lr=3e-3, max_grad_norm=1.0, warmup_steps=20)
    spec = replace(spec, model=llama(48, 3), optimizer=optimizer, averaging=AveragingConfig(16))
    tokens = SourceCode(spec)
    with RuntimeWorld(seed, [3, 3, 3], spec, compute_s=0.1, engine=real_engine, tokens=lambda: tokens) as world:
        killed = 0
        while kills and len(world.invariants.steps) < spec.train.steps - 16:
            rounds = 5 * killed + 4
            world.until(lambda: len({one.round for one in world.invariants.steps.values()}) >= rounds, 5000, must=False)  # noqa: B023
            first = len(world.invariants.steps)
            if first >= spec.train.steps:
                break
            reach(world, first + world.kernel.rng.randrange(min(16, 1 + first // 8, spec.train.steps - first)))
            begin(world, WorldFault(world.now, "kill", (world.kernel.rng.choice(world.up()).name,), 10.0))
            killed += 1
        finish(world)
        return world.invariants.steps[spec.train.steps].validation_loss, killed


@pytest.mark.usefixtures("one_rank")
def test_one_of_nine_killed_in_every_fifth_round_costs_less_than_a_hundredth_of_the_loss() -> None:
    (undisturbed, _), (disturbed, killed) = final_loss(0, kills=False), final_loss(0, kills=True)
    print(f"validation loss {undisturbed:.4f} undisturbed, and {disturbed:.4f} with {killed} kills")  # noqa: T201
    assert killed >= 9
    assert disturbed == pytest.approx(undisturbed, rel=0.01)
