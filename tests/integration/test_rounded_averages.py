"""Rounded averages with whole participants: admission of their bytes, faults, a guest's replay."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from actors.steps.recovery.transfer_messages import StateChunk, TransferKind
from actors.steps.shared import effects
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.real_engine import real_engine
from sharding.config import AveragingConfig, CodecConfig
from tests.effort import by_effort
from tests.integration.test_rounds import SourceCode, llama
from tests.sharding.support.engines import one_rank
from tests.worlds.runtime import seeds
from tests.worlds.runtime.faults import begin
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.seeds import many

__all__ = ["one_rank"]
pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("interval", "bits"), [(1, 8), (4, 4)])
def test_all_invariants_hold_with_rounded_averages_and_random_faults(interval, bits):
    """The drawn worlds of test_months.py have local steps with 4 bits, too."""
    count = by_effort(quick=1, usual=1, long=100)
    reached, broken = many(partial(seeds.one, interval=interval, bits=bits), range(count), os.cpu_count() or 2)
    assert not broken, broken[0]
    assert reached["ended: all committed"] >= 0.9 * count


@pytest.mark.parametrize(("replicas", "dtype"), [(1, np.float32), (2, np.uint8), (3, np.uint8)])
def test_a_guest_replays_the_bytes_that_the_replicas_have_decoded(replicas, dtype):
    """The world checks that it holds their bits afterwards. A single replica has rounded nothing."""
    spec = base_spec(2, replicas, steps=16, validate_every=0)
    spec = replace(spec, averaging=AveragingConfig(bits=8), layout=replace(spec.layout, rebalance=False))
    replayed = set()

    def watch(home, effect):
        match effect:
            case effects.Send(message=StateChunk(part=TransferKind.AVERAGE), payload=chunk):
                replayed.add(chunk.source.read(chunk.chunk).dtype.type)
            case effects.LoadState():
                home.shards.pause(4.0)  # so that it falls behind

    with RuntimeWorld(0, [replicas] * 2, spec) as world:
        world.watch = watch
        world.until(lambda: 1 in world.invariants.steps, 100)
        world.arrive("guest")
        assert world.settle(600) == ""
        assert world.invariants.steps[15].counted["guest"]
        assert dtype in replayed and not world.invariants.notes["refused"]


@pytest.mark.usefixtures("one_rank")
@pytest.mark.parametrize("averaging", [AveragingConfig(2, 4), AveragingConfig(1, 4)])
def test_both_sides_of_a_boundary_learn_the_same_and_other_steps_send_no_sums(averaging):
    """The real engine, soon with two replicas on one side and three on the other."""
    spec = base_spec(2, 3, steps=11, num_microbatches=3, seq_len=16, validate_every=0)
    spec = replace(spec, model=llama(32, 2), codec=CodecConfig("transform", ratio=8), averaging=averaging)
    tokens = SourceCode(spec)
    with RuntimeWorld(0, [3, 3], spec, compute_s=0.1, engine=real_engine, tokens=lambda: tokens) as world:
        world.until(lambda: 0 in world.invariants.steps, 60)
        begin(world, WorldFault(world.now, "leave", ("s0r1",), 0.0))
        world.until(lambda: world.liveness.finished, 120)
        sent = [world.invariants.steps[step].averaging_bytes for step in (6, 10)]
        learned = [
            [values for one, values in world.named(name).shards.engine.named_state() if ".codec." in one.name]
            for name in ("s0r0", "s1r2")
        ]
    assert len(learned[0]) == 2 and sent[0] > 2 * sent[1]
    for before, after in zip(*learned, strict=True):
        assert before.abs().sum() > 0 and (before - after).abs().max() < 1e-5
