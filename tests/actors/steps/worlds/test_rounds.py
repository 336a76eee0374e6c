"""Rounds of local steps in virtual time: where they end, and what faults cost."""

from __future__ import annotations

import os
from collections import Counter
from functools import partial
from typing import Any

import pytest

from actors.messaging.registry import build_registry
from actors.steps.consensus.leader_messages import Plan
from actors.steps.shared import effects, events
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.network import Quality
from sharding.config import AveragingConfig
from sharding.plan.codec_steps import CodecSteps
from sharding.train_config import ScheduleName
from tests.actors.steps.worlds.guests import GuestWorld
from tests.effort import by_effort, some_seeds
from tests.worlds.lies import seeds as lie_seeds
from tests.worlds.seeds import many
from tests.worlds.steps import seeds as step_seeds

REPAIRS = {"rerouted", "reset", "averaging", "leader"}


class RoundWorld(GuestWorld):
    """Notes the shards' work, and which rounds have let the codecs learn."""

    def __init__(self, seed: int, layout: list[int], interval: int = 8, growth: float = 0.0, **changes: Any) -> None:
        self.work: dict[str, list[Any]] = {}
        self.learned: dict[int, bool] = {}
        values = {"steps": 3 * interval, "checkpoint_interval": 0, "num_microbatches": 4, **changes}
        values["quality"] = Quality(0.02, 0.0)  # messages keep their order, so that only the test's faults repeat work
        super().__init__(seed, layout, averaging=AveragingConfig(interval, growth=growth), **values)

    def perform(self, node: Any, effect: Any) -> None:
        if isinstance(effect, effects.Compute | effects.InnerStep | effects.Discard):
            self.work.setdefault(node.name, []).append(effect)
        elif isinstance(effect, effects.ApplyUpdate):
            self.learned[effect.step] = effect.codec_learns
        super().perform(node, effect)

    @property
    def rounds(self) -> list[tuple[int, int]]:
        return sorted({record.round for record in self.decided.values() if record.round})

    def reach(self, step: int) -> None:
        self.until(lambda: any(node.core.step >= step for node in self.up()), 3000.0)
        self.run(self.kernel.rng.uniform(0.0, 1.0))

    def hit(self, kind: str, *names: str, seconds: float = 0.0, value: float = 0.0) -> None:
        self.begin(WorldFault(self.now, kind, names, seconds, value))

    def follower(self, stage: int) -> str:
        return next(node.name for node in self.up() if node.core.stage == stage and not node.core.is_leader)

    def inner_steps(self, name: str) -> list[int]:
        return [effect.step for effect in self.work[name] if isinstance(effect, effects.InnerStep)]


@pytest.mark.parametrize("changes", [{}, {"liars": 1}, {"schedule": ScheduleName.ZERO_BUBBLE}], ids=str)
def test_a_round_is_one_decision_and_each_replica_steps_between_the_work_of_two_steps(changes: dict[str, Any]) -> None:
    world = RoundWorld(1, [2, 2], steps=20, **changes)
    assert world.settle(600) == ""
    assert world.rounds == [(0, 8), (8, 16), (16, 20)]
    assert len({record.slot for record in world.decided.values() if record.tokens}) == 3
    assert [(one.step, one.commit, one.loss) for one in world.decided.values()][:20] == [
        (step, step + 1, 1.5) for step in range(20)
    ]
    assert not REPAIRS & set(world.notes)
    assert all(world.learned.values())
    for name, work in world.work.items():
        order = [(one.job.step, 0) if isinstance(one, effects.Compute) else (one.step, 1) for one in work]
        assert order == sorted(order)
        assert world.inner_steps(name) == [step for step in range(20) if world.decided[step].counted[name]]


@pytest.mark.parametrize(
    ("changes", "ends", "validated"),
    [
        ({"checkpoint_interval": 10}, [5, 10, 15, 20, 24], []),
        ({"validate_every": 18}, [6, 12, 18, 24], [0, 18, 24]),
        ({"validate_every": 3}, [8, 16, 24], [0, 8, 16, 24]),
        ({"validate_every": 13}, [8, 16, 24], [0, 8, 24]),
        ({"growth": 1.0}, [1, 3, 7, 15, 23, 24], []),
        ({"codec_steps": CodecSteps((0, 1, 5)), "calibration_lengths": (7, 7)}, [5, 14, 22, 24], []),
    ],
    ids=str,
)
@pytest.mark.slow
def test_checkpoints_and_rare_validations_end_a_round_and_frequent_ones_do_not(changes, ends, validated) -> None:
    world = RoundWorld(2, [2, 1], num_microbatches=2, **changes)
    assert world.settle(600) == ""
    assert [end for _, end in world.rounds] == ends
    assert [step for step, record in world.decided.items() if record.validation_loss is not None] == validated
    assert [commit for _, commit in world.store.complete] == ([10, 20, 24] if "checkpoint_interval" in changes else [])


@pytest.mark.parametrize("seed", some_seeds(6))
def test_what_a_lost_replica_did_in_the_round_is_done_again_and_costs_no_other_its_work(seed: int) -> None:
    world = RoundWorld(seed, [2, 2], validate_every=8)
    world.reach(13)
    victim = world.follower(1) if seed % 2 else next(node.name for node in world.up() if node.core.is_leader)
    world.hit("kill", victim)
    assert world.settle(600) == ""
    assert world.rounds == [(0, 8), (8, 16), (16, 24)]
    assert not any(victim in world.decided[step].counted for step in range(8, 16))
    assert world.learned == {0: True, 8: False, 16: True}
    assert "reset" not in world.notes


def test_a_spare_goes_through_the_lost_steps_one_by_one() -> None:
    world = RoundWorld(0, [1, 2], interval=16)
    world.reach(1)
    spare = world.arrive("spare", spare=True)
    world.peers.review()
    world.reach(16 + 12)
    assert (spare.core.is_voter, spare.core.stage) == (True, 0)
    world.hit("kill", "s0r0")
    assert world.settle(900) == ""
    assert len([step for step in world.inner_steps("spare") if 16 <= step < 32]) >= 15


@pytest.mark.parametrize("seed", some_seeds(6))
@pytest.mark.parametrize("kind", ["partition", "freeze-shard", "loss"])
def test_a_short_disturbance_late_in_a_round_costs_nobody_its_round(kind: str, seed: int) -> None:
    world = RoundWorld(seed, [2, 2], interval=48, steps=48)
    world.reach(40)
    if kind == "loss":
        world.hit(kind, seconds=0.5, value=0.5)
    else:
        world.hit(kind, world.follower(1), seconds=1.5 if kind == "partition" else 8.0)
    assert world.settle(900) == ""
    assert "reset" not in world.notes


def test_a_replica_that_becomes_slow_gets_less_work_in_the_same_round() -> None:
    world = RoundWorld(0, [2], interval=24, steps=24, num_microbatches=8)
    world.reach(4)
    slow = world.follower(0)
    world.hit("slow", slow, seconds=1000.0, value=5.0)
    assert world.settle(900) == ""
    assert sum(len(world.decided[step].counted[slow]) for step in range(14, 24)) <= 20
    assert "reset" not in world.notes


@pytest.mark.parametrize("seed", some_seeds(4))
def test_a_leave_ends_the_round_with_the_step_under_way(seed: int) -> None:
    world = RoundWorld(seed, [2, 2], interval=16, steps=32)
    world.reach(5)
    step = max(node.core.step for node in world.up())
    world.hit("leave", "s1r0")
    assert world.settle(600) == ""
    end = world.rounds[0][1]
    assert end <= step + 2
    assert world.rounds[1] == (end, end + 16)
    assert "s1r0" not in world.decided[end].counted
    assert not REPAIRS & set(world.notes)


def test_the_last_replica_of_a_stage_cannot_leave_and_shortens_no_round() -> None:
    world = RoundWorld(0, [1, 1])
    world.reach(2)
    world.hit("leave", "s1r0")
    assert world.settle(600) == ""
    assert world.rounds == [(0, 8), (8, 16), (16, 24)]


@pytest.mark.parametrize("seed", some_seeds(8))
def test_a_stop_keeps_the_steps_that_are_done(seed: int) -> None:
    world = RoundWorld(seed, [2, 2], interval=32, steps=1000, checkpoint_interval=320, liars=seed % 2)
    world.reach(5)
    step = max(node.core.step for node in world.up())
    for node in world.up():
        world.give(node, events.SaveAndStop("enough"))
    world.until(lambda: len(world.failures) == 4, 15.0)
    assert world.store.complete == [(0, world.rounds[-1][1])]
    assert step < world.rounds[-1][1] <= step + 2


def test_a_joiner_replays_whole_rounds_and_works_within_two_more() -> None:
    world = RoundWorld(0, [2, 1], steps=64)
    world.reach(19)
    world.shards.load_s = 45.0
    world.join("guest")
    joined = max(node.core.step for node in world.up())
    assert world.settle(900) == ""
    assert joined > 32, "it has missed rounds while it loaded the state"
    assert len(world.sentences("fetched")) == 1
    assert any(world.decided[step].counted.get("guest") for step in range(joined, joined + 3))


def test_an_honest_leader_keeps_its_turn_for_a_round_that_is_far_longer_than_those_before() -> None:
    world = RoundWorld(0, [4], interval=128, growth=100.0, steps=120, liars=1, min_timeout_s=3.0, num_microbatches=2)
    assert world.settle(900) == ""
    assert world.rounds[:2] == [(0, 1), (1, 102)]
    assert "leader" not in world.notes


@pytest.mark.slow
def test_all_messages_of_a_round_with_many_microbatches_and_stages_fit_on_the_wire() -> None:
    registry, sent = build_registry(), Counter[str]()

    def meddle(name: str, effect: Any) -> list[Any]:
        if isinstance(effect, effects.Send) and not effect.payload:
            registry.encode(effect.message)
            sent[type(effect.message).__name__] += 1
        return [effect]

    world = RoundWorld(0, [1] * 9, interval=64, steps=64, num_microbatches=128, max_in_flight=18, meddle=meddle)
    assert world.settle(100_000) == ""
    assert sent[Plan.__name__] >= 64 * 8


@pytest.mark.parametrize(
    ("one", "seeds"),
    [
        (step_seeds.one, by_effort(quick=8, usual=8, long=1000)),
        (lie_seeds.one, by_effort(quick=2, usual=4, long=300)),
    ],
    ids=["faults", "lies"],
)
def test_disturbed_rounds_keep_the_contract(one: Any, seeds: int) -> None:
    reached, broken = many(partial(step_seeds.with_rounds, one, 4), range(seeds), os.cpu_count() or 2)
    assert not broken, broken[0]
    assert reached["ended: all committed"] > 0.7 * seeds
