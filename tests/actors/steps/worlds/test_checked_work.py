"""Wrong work is convicted, honest work never is, and no check holds a step up for long."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from actors.interface.fault_schedule import CHEATS, Lie, parse_all
from actors.run_events.checks import PartRefused
from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.checks.disputes import Disputes
from actors.steps.checks.messages import Accusation, CheckRequest, CheckResult, Recorded, RecordRequest
from actors.steps.checks.witness import Witness
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared.effects import Send
from actors.steps.shared.setup import ConsensusConfig
from actors.steps.shared.verdict import signed
from sharding.config import AveragingConfig
from tests.effort import by_effort
from tests.worlds.steps import exact_model, seeds
from tests.worlds.steps.seeds import SETTLE_S, local_steps, names_of
from tests.worlds.steps.shards import MAX_BUILD_S
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace

pytestmark = pytest.mark.slow


def checked(layout, share=0.5, liar="", lie=None, liars=1, seed=0, allows_fp8=False, **changes) -> StepWorld:
    """A world in which `liar` lies from step 1 on. A liar that has `meddle` changes the effects instead."""
    settings = {"steps": 5, "validate_every": 0, "rebalance": False, **changes}
    consensus = ConsensusConfig(liars, share, allows_fp8)
    world = StepWorld(seed, layout, trace=Trace(), liar=liar, consensus=consensus, **settings)
    world.run(MAX_BUILD_S)
    if lie is not None:
        places = [(one, int(one[1]), int(one[3])) for one in names_of(layout)]
        world.schedule(parse_all([f"lie {liar} {lie} at step 1"], places, world.setup.steps))
    return world


def meddling(world: StepWorld, change) -> StepWorld:
    """Let the liar's messages pass `change(send, context)`, which returns those that are sent."""

    def meddle(name: str, effect: Any) -> list[Any]:
        lies = name == world.liar and isinstance(effect, Send)
        return change(effect, world.named(name).core.context) if lies else [effect]

    world._meddle = meddle
    return world


def convicted(world: StepWorld) -> list[str]:
    assert world.settle(SETTLE_S) == ""
    newest = max((node.core.context.decision for node in world.nodes.values()), key=lambda one: one.slot)
    assert not any(newest.view.member(peer) for peer in newest.convicted)
    return [world.nodes[peer].name for peer in newest.convicted]


@pytest.fixture
def even_gradients(monkeypatch: pytest.MonkeyPatch) -> None:
    """Those of the exact model differ by factors of thousands, which hides a factor of a hundred."""
    monkeypatch.setattr(exact_model, "gradient", lambda *_: np.array([0, 1, 1, 1, 1, 1, 1], np.float32) * 1024)


@pytest.mark.usefixtures("even_gradients")
@pytest.mark.parametrize("interval", [1, 2])
@pytest.mark.parametrize("lie", CHEATS)
def test_a_cheater_is_removed_and_earns_nothing_from_then_on(lie: Lie, interval: int) -> None:
    stage = (CHEATS.index(lie) + interval) % 3
    layout, name = [1 + 2 * (one == stage) for one in range(3)], f"s{stage}r1"
    world = checked(
        layout,
        1.0,
        name,
        lie,
        steps=(7 if lie is Lie.HUNDREDFOLD else 3) * interval,
        averaging=AveragingConfig(interval, growth=0.0),
    )
    assert convicted(world) == [name]
    assert not any(record.counted.get(name) for step, record in world.decided.items() if step >= 2)
    assert not world.notes["work-disputed"]


@pytest.mark.parametrize("liars", [0, 1])
def test_a_cheater_that_leads_and_ignores_the_evidence_is_replaced(liars: int) -> None:
    world = checked((3, 3), 1.0, liars=liars, committee_size=4)
    world.run(0.5)
    context = next(iter(world.nodes.values())).core.context
    name = world.liar = world.invariants._liar = context.leader.name
    leader = world.named(name)
    leader.core._dispatcher._handlers[Accusation] = lambda *_: None
    world.shards.engines[leader.peer].passes.cheat(Lie.FLIP)
    step = leader.core.context.step
    assert convicted(world) == [name]
    assert not any(record.counted.get(name) for number, record in world.decided.items() if number > step)


def test_with_two_replicas_all_members_are_told_and_nobody_is_removed() -> None:
    world = checked((2, 2), 1.0, "s1r0", Lie.NOISE)
    assert convicted(world) == []
    told = {name for _, name, kind, text in world.said if kind == "work-disputed" and "s1r0 and s1r1" in text}
    assert told == set(names_of((2, 2)))
    assert world.notes["work-disputed"] <= 2 * len(told), "each is told of each of the two once"


@pytest.mark.parametrize(
    ("allows_fp8", "factor", "is_removed"), [(False, 1.3, True), (True, 1.3, False), (True, -1.0, True)]
)
def test_a_run_that_allows_for_fp8_tolerates_its_rounding_but_no_more(allows_fp8, factor, is_removed) -> None:
    world = checked((1, 3), 1.0, "s1r1", allows_fp8=allows_fp8, steps=20)
    world.shards.engines[world.named("s1r1").peer].passes.distort = lambda values, _: values * np.float32(factor)
    assert convicted(world) == ["s1r1"] * is_removed
    assert not world.notes["work-disputed"]


def test_a_twin_that_invents_findings_convicts_nobody() -> None:
    def invent(send: Send, context: Any) -> list[Send]:
        if not isinstance(send.message, CheckResult):
            return [send]
        findings = tuple(
            (answer, signed(context.proofs, replace(one, own=bytes(len(one.own)), signature=b"")))
            for answer, one in send.message.findings
        )
        return [replace(send, message=replace(send.message, findings=findings))]

    assert convicted(meddling(checked((3, 3), 1.0, "s1r0"), invent)) == []


def test_a_neighbour_that_gives_twins_other_tensors_convicts_nobody() -> None:
    def swap(send: Send, context: Any) -> list[Send]:
        return [replace(send, payload=(-send.payload[0],)) if isinstance(send.message, Recorded) else send]

    assert convicted(meddling(checked((1, 3, 1), 1.0, "s0r0"), swap)) == []


def test_what_is_not_signed_is_not_computed() -> None:
    def forge(send: Send, context: Any) -> list[Send]:
        is_answer = isinstance(send.message, Forward | Backward) and send.message.signed
        return [replace(send, payload=(-send.payload[0],)) if is_answer else send]

    world = meddling(checked((3, 2), 0.01, "s0r0", steps=3), forge)
    assert convicted(world) == []
    assert not world.decided[2].counted.get("s0r0")


def test_an_answer_that_claims_more_inner_steps_than_the_round_has_had_is_not_computed(monkeypatch) -> None:
    monkeypatch.setattr(StageWorker, "inner_steps", property(lambda self: 99 * (self._context.me.name == "s0r0")))
    world = checked((3, 1), 0.01, "s0r0", steps=4, averaging=AveragingConfig(2, growth=0.0))
    assert convicted(world) == []
    assert not any(record.counted.get("s0r0") for record in world.decided.values())


@pytest.mark.parametrize(("name", "claimed"), [("s0r0", 1), ("s1r0", 2)])
def test_a_claim_of_inner_steps_in_the_first_plan_is_dropped_and_reported(name, claimed, monkeypatch) -> None:
    taken = StageWorker.inner_steps.fget

    def inner_steps(worker: StageWorker) -> int:
        return max(taken(worker), claimed * (worker._context.me.name == name))

    monkeypatch.setattr(StageWorker, "inner_steps", property(inner_steps))
    world = checked((3, 3), 0.01, name, steps=4, averaging=AveragingConfig(2, growth=0.0))
    assert convicted(world) == []
    assert any("has not signed" in why for node in world.up() for why in node.core.context.ignored)
    told = [text for _, _, kind, text in world.said if kind == "work-disputed"]
    assert told and all(f"local steps of {name}" in text for text in told)


@pytest.mark.usefixtures("even_gradients")
def test_a_difference_within_a_round_has_the_next_first_step_checked(monkeypatch) -> None:
    """No pass of a first step is chosen here by chance or for its values."""
    choose = Witness._choose
    monkeypatch.setattr(Witness, "_share", lambda self, _, index: float(index >= self._context.setup.num_microbatches))
    monkeypatch.setattr(Witness, "_choose", lambda *given, **named: choose(*given[:-1], [], **named))
    world = checked((1, 3), 0.01, "s1r1", Lie.NOISE, steps=8, averaging=AveragingConfig(4, growth=0.0))
    assert convicted(world) == ["s1r1"]
    assert max(step for step, record in world.decided.items() if record.counted.get("s1r1")) == 3


@pytest.mark.usefixtures("even_gradients")
def test_the_owner_is_told_of_a_member_that_cheats_only_after_the_first_step_of_a_round() -> None:
    world = checked((1, 3), 1.0, "s1r1", Lie.FLIP, steps=16, averaging=AveragingConfig(16, growth=0.0))
    assert convicted(world) == []
    told = [text for _, _, kind, text in world.said if kind == "work-disputed"]
    assert told and all("local steps of s1r1" in text for text in told)


def test_a_twin_that_never_answers_delays_a_step_by_one_timeout_at_most() -> None:
    world = checked((3, 3), 0.5, "s1r0", min_timeout_s=3.0)
    meddling(world, lambda send, _: [] if isinstance(send.message, CheckResult) else [send])
    assert convicted(world) == []
    seconds = [world.decided[step].seconds for step in range(1, 5)]
    assert max(seconds) < min(seconds) + 3.0 + 2.0
    assert not world.notes["excluded"]


@pytest.mark.usefixtures("even_gradients")
@pytest.mark.parametrize("bits", [32, 8])
def test_a_replica_that_sends_more_than_it_declares_is_convicted(bits: int) -> None:
    def understate(send: Send, context: Any) -> list[Send]:
        if not isinstance(message := send.message, GradientSlice):
            return [send]
        return [replace(send, message=replace(message, part=replace(message.part, norm=message.part.norm / 100)))]

    world = checked((3,), 0.1, "s0r0", liars=0, steps=8, averaging=AveragingConfig(bits=bits))
    meddling(world, understate)
    world.shards.engines[world.named("s0r0").peer].passes.cheat(Lie.HUNDREDFOLD)
    assert convicted(world) == ["s0r0"]


def test_newcomers_are_checked_more_often_and_nobody_hears_of_its_own_checks() -> None:
    checks: Counter[str] = Counter()

    def count(name: str, effect: Any) -> list[Any]:
        if isinstance(effect, Send) and isinstance(message := effect.message, CheckRequest | RecordRequest | Recorded):
            assert effect.to != message.order.checked
            checks[world.nodes[message.order.checked].name] += isinstance(message, CheckRequest)
        return [effect]

    world = checked((2, 1), 0.001, steps=12, num_microbatches=8, meddle=count)
    world.arrive("new")
    world.peers.review()
    assert convicted(world) == []
    assert checks["new"] >= 3 > checks.total() - checks["new"]


@pytest.mark.parametrize("interval", [1, 3])
def test_random_faults_break_no_step_and_convict_nobody(interval: int, monkeypatch) -> None:
    """The exact model's parts differ greatly in size, as at a loss spike: they are repeated, and results stay exact."""
    monkeypatch.setattr(Disputes, "report", lambda *_, of_parts=False, **__: of_parts or pytest.fail("twins disagree"))
    reached: Counter[str] = Counter()
    for seed in range(by_effort(quick=2, usual=2, long=150)):
        reached += seeds.one(seed, consensus=ConsensusConfig(seed % 2, 0.5), **local_steps(seed, interval))
    assert reached["ended: all committed"]


@pytest.mark.usefixtures("even_gradients")
@pytest.mark.parametrize("phase", [AllReducePhase.PARTIAL, AllReducePhase.GATHER])
def test_an_oversized_sum_in_a_grid_is_not_committed(phase: AllReducePhase) -> None:
    inflated = []

    def inflate(send: Send, context: Any) -> list[Send]:
        if not (isinstance(send.message, GradientSlice) and send.message.phase is phase and context.step == 3):
            return [send]
        inflated.append(send)
        return [replace(send, payload=(send.payload[0] * 1e6 + 1e12,))]

    world = meddling(checked((9,), 0.001, "s0r1", liars=0, num_microbatches=18, averaging_links=4), inflate)
    assert convicted(world) == [] and inflated and world.notes[PartRefused.kind]
    assert world.decided[3].grad_norm < 1.1 * world.decided[2].grad_norm and not world.decided[3].counted.get("s0r1")
