"""Whole participants that check work: results stay those of one process, and the owner hears of wrong work."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from actors.interface.fault_schedule import Lie
from actors.steps.shared import effects
from actors.steps.shared.setup import ConsensusConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.terminal.status_view import render_status
from sharding.config import AveragingConfig
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld

pytestmark = pytest.mark.slow


def world_with_cheater(layout: list[int], name: str, lie: Lie, interval: int = 1, liars: int = 0) -> RuntimeWorld:
    spec = base_spec(
        len(layout), min(layout), steps=3 * interval, microbatch_size=4, seq_len=8, local_snapshot_interval=0
    )
    averaging = AveragingConfig(interval, growth=0.0)
    world = RuntimeWorld(0, layout, replace(spec, consensus=ConsensusConfig(liars, 1.0), averaging=averaging))

    def watch(home, effect) -> None:
        if home.name == name and isinstance(effect, effects.Compute) and effect.job.step >= interval:
            home.shards.submit(effects.Cheat(lie))
            world.watch = lambda home, effect: None

    world.watch = watch
    return world


def seen_by(world: RuntimeWorld, name: str) -> tuple[str, dict]:
    """Return the status at a participant, and a report of its events."""
    runtime, console, report = world.named(name).runtime, PlainConsole(width=200), Report("run")
    with console.capture() as shown:
        console.print(render_status(runtime.status()))
    for _, event in runtime.log.events:
        report.add_event(event)
    return shown.get(), report.to_dict()


@pytest.mark.parametrize(("name", "lie", "interval"), [("s1r0", Lie.FLIP, 1), ("s0r0", Lie.NOISE, 3)])
def test_nothing_of_a_convicted_members_step_stays_in_any_stage(name: str, lie: Lie, interval: int) -> None:
    """The world compares all parameters with those of a training without the cheater."""
    with world_with_cheater([3, 3], name, lie, interval) as world:
        assert world.settle(120) == ""
        status, report = seen_by(world, "s1r1")
        assert f"removed for wrong work: {name}" in status
        assert [(one["name"], one["step"]) for one in report["convicted"]] == [(name, interval)]
        assert not any(one.counted.get(name) for step, one in world.invariants.steps.items() if step >= interval)
        assert world.named(name).runtime is None or world.named(name).runtime.phase() == "left"


def test_status_and_report_name_two_replicas_that_disagree() -> None:
    """Where voters may lie, a dispute does not end the run."""
    with world_with_cheater([2, 2], "s0r1", Lie.REPLAY, liars=1) as world:
        world.invariants._broken = lambda text: None  # the wrong work is committed
        world.until(lambda: 2 in world.invariants.steps, 600)
        status, report = seen_by(world, "s0r0")
    assert "RESULTS DIFFER" in status and "s0r0 against s0r1" in status
    assert report["disputed"] and not report["convicted"]


class Spiking(NumpyEngine):
    """One microbatch has a thousandfold gradient in every step."""

    def loss(self, key, x, labels_BT, weight, **others):
        return super().loss(key, x, labels_BT, weight * (1000 if key[1] == 2 else 1), **others)


def test_an_honest_spike_is_computed_again_and_kept() -> None:
    spec = base_spec(1, 4, steps=2, local_snapshot_interval=0)
    spec = replace(spec, optimizer=replace(spec.optimizer, lr=1e-5))
    found = []
    for share in (0.0, 0.02):
        with RuntimeWorld(0, [4], replace(spec, consensus=ConsensusConfig(0, share)), engine=Spiking) as world:
            assert world.settle(600) == ""
            found.append(world.named("s0r0").shards.engine.values())
            assert bool(world.invariants.notes["part-refused"]) == bool(share)
            assert not world.named("s0r0").participant.context.decision.convicted
    assert all(np.allclose(values, found[1][name], rtol=1e-5, atol=1e-7) for name, values in found[0].items())
