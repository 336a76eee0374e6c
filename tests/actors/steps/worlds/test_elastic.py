"""Runs that grow and shrink, in virtual time: seeded worlds, planted bugs, moves."""

from __future__ import annotations

import dataclasses
import os
from typing import Any

import pytest

from actors.steps.consensus.messages import Decided
from actors.steps.member.departure import Departure
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.protocol import StepProtocol
from actors.steps.recovery import rebalance, view_change
from actors.steps.recovery.fetcher import StateFetcher
from actors.steps.recovery.rebalance import best_move
from actors.steps.rounds import averages
from actors.steps.shared import effects, events, stage_assignment
from actors.steps.shared.step_state import StepContext
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import Condition
from tests.effort import by_effort
from tests.worlds.elastic import seeds as elastic_seeds
from tests.worlds.nodes import Node
from tests.worlds.seeds import many
from tests.worlds.steps.exact_model import NOISE, parameter_hash
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace, Violation

WORKERS = MemberReports.workers
SEEDS = by_effort(quick=8, usual=8, long=400)


def test_runs_grow_and_shrink_under_faults() -> None:
    reached, broken = many(elastic_seeds.one, range(SEEDS), os.cpu_count() or 2)
    for kind, count in sorted(reached.items()):
        print(f"{count:6} seeds reached {kind}")  # noqa: T201  (shown with -s, and when it fails)
    assert not broken, broken[0]
    for kind in ("assigned", "donates", "leaving", "moves", "lost"):  # denials have a test of their own
        assert reached[f"note {kind}"] > 0, f"no seed met {kind}"
    assert reached["ended: all committed"] > 0.85 * SEEDS


def caught(first: int = 0) -> bool:
    """Whether any of 300 worlds breaks the contract. Beginning with one that has done so before saves time."""
    for seed in range(first, first + 300):
        try:
            elastic_seeds.one(seed)
        except Violation:
            return True
    return False


@pytest.mark.slow
def test_a_newcomer_that_works_one_commit_early_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    right = view_change._admissible

    def early(context: Any, peer: str, join: Any, patient: bool) -> bool:
        close = context.step - 1 <= join.report.commit <= context.step
        held = context.step if close else join.report.commit
        report = dataclasses.replace(join.report, commit=held)
        return right(context, peer, dataclasses.replace(join, report=report), patient)

    monkeypatch.setattr(view_change, "_admissible", early)
    monkeypatch.setattr(view_change, "_attested", lambda *given: True)
    monkeypatch.setattr(MemberReports, "workers", _workers_too_early)
    monkeypatch.setattr(StepContext, "ready", property(_ready_too_early))
    assert caught(first=5)


def _ready_too_early(self: StepContext) -> bool:
    """A newcomer works with the parameters of the commit before."""
    return self.held.commit == self.step or (self.me.name.startswith("new") and self.held.commit == self.step - 1 > 0)


def _workers_too_early(self: MemberReports) -> list[str]:
    """A replica that holds the previous commit counts as one that holds this commit."""
    step, reports = self._context.step, self.reports
    early = {peer: dataclasses.replace(one, commit=step) for peer, one in reports.items() if one.commit == step - 1}
    self.reports = {**reports, **early}
    try:
        return WORKERS(self)
    finally:
        self.reports = reports


class OtherBits(StepWorld):
    """The newcomer's devices compute its first update with other bits than everybody else's."""

    wrong = 0

    def perform(self, node: Node[StepProtocol], effect: Any) -> None:
        if node.name != "new" or self.wrong or not isinstance(effect, effects.ApplyUpdate):
            super().perform(node, effect)
            return
        self.wrong += 1
        engine, stage = self.shards.engines[node.peer], self.stage(node)

        def work() -> events.Event:
            engine.apply(effect.average)
            engine.parameters[NOISE] += 1
            return events.Applied(effect.step, parameter_hash(stage, engine.parameters))

        self.shards.submit(node, 0.05, work)


def other_bits(seed: int) -> OtherBits:
    """A newcomer whose first update is wrong joins, before it has a vote."""
    world = OtherBits(seed, (2, 2), None, Trace(), steps=14, max_share=0.7)
    world.kernel.at(8.0, world.begin, WorldFault(8.0, "join", ("new",), 0.0))
    return world


@pytest.mark.slow
def test_a_replica_that_computes_other_bits_is_detected_and_gets_the_right_ones() -> None:
    """Before it has a vote the attesting replica detects it, and afterwards the leader."""
    outside = inside = 0
    for seed in range(20):
        world = other_bits(seed)
        assert world.settle(600) == ""
        told = [at for at, name, kind, _ in world.said if kind == "damaged" and name == "new"]
        votes = [at for at, _, kind, detail in world.said if kind == "view" and "with new" in detail]
        if world.wrong:
            assert told, f"seed {seed}: nobody saw that its parameters differ"
            outside += not votes or told[0] < votes[0]
            inside += bool(votes) and told[0] > votes[0]
        if outside and inside and by_effort(quick=True, usual=True, long=False):
            break
    assert outside
    assert inside


@pytest.mark.slow
def test_hashes_that_are_not_compared_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(view_change, "_attested", lambda *given: True)
    monkeypatch.setattr(StateFetcher, "state_mismatch", lambda self, peer, message: False)
    monkeypatch.setattr(averages, "dissenters", lambda *given: set())
    with pytest.raises(Violation):
        for seed in range(20):
            other_bits(seed).settle(600)


def test_two_moves_at_once_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rebalance, "pending", lambda context: [])
    monkeypatch.setattr(rebalance, "STEADY_STEPS", 0)
    monkeypatch.setattr(rebalance, "STEADY_TIMEOUTS", 0.0)
    monkeypatch.setattr(rebalance, "MIN_GAIN", 1.0)
    assert caught()


@pytest.mark.slow
def test_an_assignment_taken_from_the_member_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """Providers and voters that ignore the log let one participant collect the whole model."""
    monkeypatch.setattr(stage_assignment, "allowed", lambda setup, stages: True)
    monkeypatch.setattr(stage_assignment, "within_share", lambda *given: True)
    monkeypatch.setattr(stage_assignment, "groups_error", lambda *given: "")
    monkeypatch.setattr(rebalance, "within_share", lambda *given: True)
    assert caught(first=8)


def test_the_move_with_the_greatest_gain_is_chosen_and_small_gains_are_not() -> None:
    may = {peer: (0, 1) for peer in "abcdef"}
    rich = {0: {"a": 1.0, "b": 1.0, "c": 1.0, "d": 1.0, "e": 2.0}, 1: {"f": 1.0}}
    move = best_move(rich, may)
    assert move is not None
    assert (move.peer, move.source, move.target, move.before, move.after) == ("e", 0, 1, 1.0, 3.0)
    assert best_move({0: {"a": 1.0, "b": 1.0}, 1: {"c": 1.9}}, may) is None
    assert best_move({0: {"a": 9.0}, 1: {"b": 1.0}}, may) is None, "a stage would be emptied"
    assert best_move(rich, {}) is None, "beyond everybody's share"


@pytest.mark.slow
def test_a_fast_stage_gives_up_as_few_replicas_as_needed() -> None:
    world = StepWorld(5, (1, 5), None, Trace(), steps=80, validate_every=0, max_share=1.0, num_microbatches=12)
    assert world.settle(3000) == ""
    assert world.invariants.moves == 3  # the first stage computes twice as long for a microbatch: 4 and 2 are even
    stages = [world.stage(node) for node in world.nodes.values()]
    assert sorted(stages) == [0, 0, 0, 0, 1, 1]
    times = [world.committed_at[step] for step in range(80)]
    moves = [at for at, _, kind, _ in world.said if kind == "moves"]
    assert times[0] < moves[0] < times[4], "so great a gain waits for speeds to be measured, and no longer"
    assert times[rebalance.STEADY_STEPS] < moves[2], "a small one waits"
    before, after = times[1] - times[0], (times[79] - times[76]) / 3
    assert after < 0.6 * before


def test_the_last_replica_of_a_stage_stays_until_another_one_joins() -> None:
    world = StepWorld(2, (2, 1), None, Trace(), steps=30, validate_every=0, max_share=0.7)
    world.kernel.at(6.0, world.begin, WorldFault(6.0, "leave", ("s1r0",), 0.0))
    world.kernel.at(30.0, world.begin, WorldFault(30.0, "join", ("new",), 0.0))
    assert world.settle(900) == ""
    new = world.named("new")
    assert world.stage(new) == 1
    views = [(at, detail) for at, _, kind, detail in world.said if kind == "view"]
    left = next(at for at, detail in views if "without s1r0" in detail)
    came = next(at for at, detail in views if "with new" in detail)
    assert left > came


def test_the_last_replica_of_a_stage_leaves_when_another_one_has_moved_there() -> None:
    world = StepWorld(2, (3, 1), None, Trace(), steps=30, validate_every=0, max_share=1.0)
    world.kernel.at(3.0, world.begin, WorldFault(3.0, "leave", ("s1r0",), 0.0))
    assert world.settle(900) == ""
    moved = [detail for _, _, kind, detail in world.said if kind == "moves"]
    assert "so that s1r0 (stage 1) can leave" in moved[0]
    assert [detail for _, _, kind, detail in world.said if kind == "view" and "without s1r0" in detail]


def all_wish_to_go(seed: int) -> bool:
    """Two of four may leave, and the first message with that decision is lost on its way to the others."""
    lost: set[tuple[str, str]] = set()

    def lose(name: str, effect: Any) -> list[Any]:
        if not isinstance(effect, effects.Send) or not isinstance(effect.message, Decided):
            return [effect]
        going = name not in {member.name for member in effect.message.decision.members}
        if not going or (name, effect.to) in lost:
            return [effect]
        lost.add((name, effect.to))
        return []

    world = StepWorld(seed, (2, 2), None, Trace(), steps=20, max_share=0.7, meddle=lose)
    for name in ("s0r0", "s0r1", "s1r0", "s1r1"):
        world.kernel.at(6.0 + seed / 10, world.begin, WorldFault(6.0, "leave", (name,), 0.0))
    try:
        well = world.settle(300) == ""
    except Violation:
        return False
    return well and sum(node.condition is Condition.UP for node in world.nodes.values()) == 2


@pytest.mark.slow
def test_a_leaving_participant_makes_sure_that_the_others_know(monkeypatch: pytest.MonkeyPatch) -> None:
    assert all(all_wish_to_go(seed) for seed in range(10))
    monkeypatch.setattr(Departure, "is_released", lambda self: True)
    assert not all(all_wish_to_go(seed) for seed in range(10))


def test_a_newcomer_without_enough_memory_is_denied_once_and_costs_nothing() -> None:
    world = StepWorld(4, (2, 1), None, Trace(), steps=12, max_share=0.7, stage_bytes=(1000, 2000))
    for at, name, memory in ((6.0, "tiny", 500), (7.0, "small", 1500)):
        world.kernel.at(at, world.arrive, name, memory)
        world.kernel.at(at, world.peers.review)
    assert world.settle(600) == ""
    assert world.stage(world.named("tiny")) == -1
    assert world.stage(world.named("small")) == 0, "the other stage would limit the run, but does not fit"
    assert [name for _, name, kind, _ in world.said if kind == "denied"] == ["tiny"]
