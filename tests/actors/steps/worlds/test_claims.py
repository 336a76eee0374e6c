"""False speeds and losses move nothing in an open run, and unusual honest homes lose nothing. In virtual time."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from actors.steps.consensus.leader_messages import ReadyToCommit, SpeedChanged
from actors.steps.pipeline.messages import Forward, MicrobatchDone
from actors.steps.shared import effects, events
from actors.steps.shared.faults import Fault
from actors.steps.shared.shard_jobs import Purpose
from benchmarks.open.world import OpenRunWorld
from sharding.config import AveragingConfig
from tests.actors.steps.worlds.small_runs import CARD_FLOPS, home, small_run
from tests.worlds.steps.open_world import OpenStepWorld

pytestmark = pytest.mark.slow

GARBAGE = ("garbage",)
both_kinds = pytest.mark.parametrize("flowing", [True, False], ids=["flowing", "exact"])


class World(OpenStepWorld):
    """A founder and four homes have the first of two stages. `change` rewrites what the home c0 sends."""

    def __init__(self, flowing, **changes):
        self.change = lambda send: send
        averaging = AveragingConfig(2, growth=0, flowing=flowing)
        super().__init__(1, [1, 2], averaging=averaging, num_microbatches=30, **{"validate_every": 0} | changes)
        self.next_round()
        self.contribute(4)
        self.until(lambda: len(self.contributors_of(0)) == 4)
        self.clean = self.play(3)[-1]

    def play(self, rounds):
        return [self.next_round() for _ in range(rounds)]

    def perform(self, node, effect):
        super().perform(node, self.change(effect) if node.name == "c0" and type(effect) is effects.Send else effect)

    def give(self, node, event):
        """The loss of a validation follows its activations."""
        if type(event) is events.Computed and event.job.purpose is Purpose.VALIDATE:
            is_wrong = event.job.payload is GARBAGE
            event = replace(event, tensors=GARBAGE, loss=12.0) if is_wrong else replace(event, loss=3.0)
        super().give(node, event)

    @property
    def suspended(self):
        faults = self.leader.core.context.faults
        return {self.nodes[peer].name: faults.cause(peer) for peer in faults.suspended}


def with_speed(factor, kinds, send):
    if not isinstance(send.message, kinds):
        return send
    return replace(send, message=replace(send.message, tokens_per_s=factor * send.message.tokens_per_s))


def share_of(name, records):
    return sum(len(record.work.get(name, ())) for record in records) / sum(record.tokens for record in records)


@both_kinds
@pytest.mark.parametrize("factor", [0, 3, 1000])
def test_a_false_speed_brings_no_work_and_enters_no_record(flowing, factor):
    world = World(flowing)
    world.change = partial(with_speed, factor, (ReadyToCommit, SpeedChanged))
    records = world.play(8)[3:]
    assert share_of("c0", records) < 1.2 * share_of("c1", records)
    speeds = [record.throughput["c0"] / record.throughput["c1"] for record in records if "c0" in record.stages]
    assert factor == 1000 or len(speeds) == len(records)
    assert all(0 < speed < 1.3 for speed in speeds)
    assert world.suspended == ({"c0": Fault.FALSE_CLAIM} if factor == 1000 else {})


def test_a_record_has_no_speed_that_the_plans_have_not_tested():
    world = World(flowing=True)
    world.change = partial(with_speed, 3, ReadyToCommit)
    assert all(record.throughput["c0"] < 1.3 * record.throughput["c1"] for record in world.play(3))


def test_a_record_has_at_least_the_speed_that_a_trip_has_shown():
    world = World(flowing=True)
    world.change = partial(with_speed, 1e-6, (ReadyToCommit, SpeedChanged))
    assert world.play(2)[-1].throughput["c0"] > world.clean.throughput["c0"] / 100


@pytest.mark.parametrize(("speed", "delay_s"), [(8, 0.025), (2, 1.5), (0.25, 0.025)], ids=["fast", "far", "slow"])
def test_an_honest_home_that_is_unlike_its_peers_is_believed(speed, delay_s):
    run = small_run((2.0, 0.4), part=1e5, chunks=8, num_microbatches=32, max_in_flight=24, interval=3)
    world = OpenRunWorld(run, founders=[0, 2])
    world.until(lambda: all(node.core.started for node in world.up()))
    usual = home(200)
    unusual = replace(usual, flops=speed * CARD_FLOPS, connection=replace(usual.connection, delay_s=delay_s))
    for machine in (unusual, usual, usual, usual):
        world.seat(machine)
    records = [world.next_round() for _ in range(9)]
    for record in records[-3:]:
        assert record.throughput["c0"] == pytest.approx(speed * record.throughput["c1"], rel=0.1)
    assert not any(record.faults for record in records)


def with_wrong_activations(send):
    message = send.message
    is_result = isinstance(message, Forward) and message.purpose is Purpose.VALIDATE and message.stage > 0
    return replace(send, payload=GARBAGE) if is_result else send


@both_kinds
def test_wrong_activations_move_no_validation_loss_and_suspend_their_sender(flowing):
    world = World(flowing, validate_every=2, validation_microbatches=10)
    world.change = with_wrong_activations
    assert [record.validation_loss for record in world.play(3)] == [3.0] * 3
    assert world.suspended == {"c0": Fault.VALIDATION}


@pytest.mark.parametrize("factor", [0.0, 10.0])
def test_an_origin_moves_no_loss_of_an_exact_round(factor):
    def with_loss(send):
        is_done = isinstance(send.message, MicrobatchDone)
        return replace(send, message=replace(send.message, loss=factor * send.message.loss)) if is_done else send

    control, world = (World(False, validate_every=2, validation_microbatches=10) for _ in range(2))
    world.change = with_loss
    for record, right in zip(world.play(2), control.play(2), strict=True):
        assert (record.validation_loss, record.loss) == (3.0, pytest.approx(right.loss))
