"""Holders keep the open stages of a run, while contributors and the founders' GPUs come and go."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from actors.steps.checks.messages import CheckRequest
from actors.steps.consensus.decision import Decision
from actors.steps.pipeline.messages import Forward
from actors.steps.recovery.transfer_messages import ChunkRequest, StateChunk, StateOffer, StateRequest, TransferKind
from actors.steps.shared import effects
from actors.steps.shared.setup import ConsensusConfig, StepSetup
from orchestrator.testing.faults import WorldFault
from sharding.config import AveragingConfig, LayoutConfig
from sharding.train_config import LostStagePolicy
from tests.worlds.steps.world import StepWorld

HOLDERS = {"s0h0", "s0h1"}
LARGE = {"max_links": 6, "averaging_links": 24}


class HeldRun(StepWorld):
    """An open stage with two holders, and a reserved one. The names of contributors begin with `c`."""

    def __init__(self, contributors: int, *, gpus: int = 1, rebalance: bool = False, **changes: Any) -> None:
        self.done: list[tuple[str, Any]] = []
        self.instead: Callable[[str, Any], list[Any]] = lambda name, effect: [effect]
        layout = LayoutConfig(stages=2, reserved_stages=[-1], holders=2, max_model_share=1.0, rebalance=rebalance)
        settings = {"steps": 10_000, "validate_every": 0, "averaging": AveragingConfig(2, growth=0), **changes}
        super().__init__(1, [gpus, gpus], meddle=self._note, layout_config=layout, smallest_chunk=1, **settings)
        self.rounds(1)
        names = {self.contribute(f"c{number}") for number in range(contributors)}
        self.until(lambda: names <= self.names(0))

    def _note(self, name: str, effect: Any) -> list[Any]:
        self.done.append((name, effect))
        return self.instead(name, effect)

    def _setup_of(self, name: str) -> StepSetup:
        return replace(self.setup, ticket=f"{name}/1", checkpoint_interval=0) if name[0] == "c" else self.setup

    def contribute(self, name: str) -> str:
        self.peers.tickets[self.arrive(name).peer] = f"{name}/1"
        self.peers.review()
        return name

    @property
    def decision(self) -> Decision:
        return max((node.core.context.decision for node in self.up()), key=lambda decision: decision.slot)

    def names(self, stage: int) -> set[str]:
        return {member.name for member in self.decision.view.replicas(stage)}

    def until(self, condition: Callable[[], object], seconds: float = 400) -> None:
        end = self.now + seconds
        while not condition():
            assert self.now < end, self.said[-8:]
            self.run(0.5)

    def rounds(self, count: int) -> None:
        step = self.decision.step + 2 * count
        self.until(lambda: self.decision.step >= step)

    def kill(self, *names: str) -> None:
        for name in names:
            self.begin(WorldFault(self.now, "kill", (name,), 0.0))

    def takes_part(self, name: str) -> bool:
        return self.named(name).peer in self.decision.holders

    def who(self, kind: type) -> set[str]:
        return {name for name, effect in self.done if isinstance(effect, kind)}

    def sent(self, kind: type, sender: str = "") -> list[tuple[str, Any]]:
        sends = [effect for name, effect in self.done if isinstance(effect, effects.Send) and sender in ("", name)]
        return [(self.nodes[send.to].name, send.message) for send in sends if isinstance(send.message, kind)]


@pytest.mark.parametrize("liars", [0, 1])
@pytest.mark.slow
def test_holders_write_snapshots_and_checkpoints_and_neither_compute_nor_check(liars: int) -> None:
    run = HeldRun(2, checkpoint_interval=4, consensus=ConsensusConfig(liars, check_share=0.5))
    run.rounds(4)
    assert run.store.complete
    assert run.who(effects.SavePart) == {*HOLDERS, "s1r0"}
    assert run.who(effects.Compute) == {"s0r0", "s1r0", "c0", "c1"}
    assert {twin for twin, _ in run.sent(CheckRequest)} == {"s0r0", "c0", "c1"}
    saved = {one.commit for name, one in run.done if name == "s0h0" and isinstance(one, effects.SaveSnapshot)}
    assert saved >= set(range(2, run.decision.step, 2))


@pytest.mark.parametrize("has_snapshots", [True, False])
@pytest.mark.slow
def test_a_holder_reboots_without_a_pause_and_fetches_only_from_founders(has_snapshots: bool) -> None:
    run = HeldRun(2)
    run.rounds(2)
    run.done.clear()
    said = len(run.said)
    holder = run.named("s0h0")
    run.kill("s0h0")
    run.rounds(3)
    if not has_snapshots:
        run.disks.snapshots[holder.peer].clear()
        run.rounds(6)
    run.restart(holder, memory=True)
    run.until(lambda: run.takes_part("s0h0"))
    assert {name for name, _ in run.sent(StateRequest, "s0h0")} <= {"s0h1", "s0r0"}
    assert ("s0h0" in run.who(effects.LoadState)) != has_snapshots
    assert holder.peer in run.decision.spares
    assert {name for _, name, kind, _ in run.said[said:] if kind == "paused"} <= {"s0h0"}  # while its links form


@pytest.mark.slow
def test_a_stage_that_only_contributors_hold_returns_to_its_checkpoint_with_a_stand_in() -> None:
    run = HeldRun(8, gpus=2, rebalance=True, checkpoint_interval=4, on_stage_lost=LostStagePolicy.ROLLBACK)
    run.until(lambda: len(run.names(1)) == 4 and run.store.complete)
    run.kill(*sorted(HOLDERS))
    run.until(lambda: run.decision.rollbacks)
    run.until(lambda: run.takes_part("c0"))


@pytest.mark.slow
def test_a_card_that_returns_to_a_stage_without_a_state_holds_up_no_stand_in() -> None:
    run = HeldRun(8, gpus=2, rebalance=True, checkpoint_interval=4, on_stage_lost=LostStagePolicy.ROLLBACK)
    run.until(lambda: len(run.names(1)) == 4 and run.store.complete)
    cards = sorted(run.names(1))
    run.kill("s0r1")  # it has moved here
    run.until(lambda: "s0r1" not in run.names(1))
    run.kill(*sorted(HOLDERS), *sorted(run.names(1)))
    for card in map(run.named, cards):
        run.disks.snapshots.pop(card.peer, None)
        run.restart(card, memory=True)
    run.until(lambda: run.names(0).intersection(cards))
    run.until(lambda: run.decision.rollbacks, 3 * run.setup.min_timeout_s)  # the holders have had their time
    run.until(lambda: run.takes_part("c0") and run.takes_part("s0r1"))


@pytest.mark.parametrize("misdeed", ["forges hashes", "sends nothing"])
@pytest.mark.slow
def test_a_newcomer_fetches_from_holders_and_contributors_whatever_one_of_those_does(misdeed: str) -> None:
    run = HeldRun(3, **LARGE)
    run.rounds(9)  # more than the holders keep averages for

    def instead(name: str, effect: Any) -> list[Any]:
        message = getattr(effect, "message", None)
        if isinstance(message, StateOffer) and name[0] == "s":  # the contributors' offers come first
            run.kernel.after(0.5, run._perform, run.named(name), effect)
            return []
        if isinstance(message, StateOffer) and (name, misdeed) == ("c0", "forges hashes"):
            return [replace(effect, message=replace(message, proof="forged"))]
        return [] if isinstance(message, StateChunk) and name == "c0" else [effect]

    run.instead = instead
    run.done.clear()
    run.contribute("c9")
    run.until(lambda: "c9" in run.who(effects.LoadState))
    asked = [name for name, _ in run.sent(StateRequest, "c9")]
    assert [asked.count(holder) for holder in HOLDERS] == [1, 1]  # no timeout has made it ask again
    providers = {name for name, request in run.sent(ChunkRequest, "c9") if request.part is TransferKind.STATE}
    assert providers >= {"c1", "c2"}
    assert ("c0" in providers) == (misdeed == "sends nothing")
    run.until(lambda: run.takes_part("c9"))


@pytest.mark.parametrize("size", [{}, LARGE], ids=["small", "large"])
@pytest.mark.slow
def test_gpus_leave_a_stage_that_contributors_carry_under_churn_and_come_back_without_them(
    size: dict[str, Any],
) -> None:
    run = HeldRun(0, gpus=2, rebalance=True, **size)
    run.instead = lambda name, one: [] if name == "cx" and isinstance(one, effects.ApplyUpdate) else [one]
    contributors = [run.contribute("cx")]  # it never catches up
    while len(run.names(1)) < 4:
        assert len(contributors) < 14
        contributors.append(run.contribute(f"c{len(contributors)}"))
        run.run(8.0)
    assert {name for name in run.names(0) if name[0] == "s"} == HOLDERS
    assert not HOLDERS & run.who(effects.Compute)
    run.kill(*contributors)
    run.until(lambda: len(run.names(0) - {*contributors, *HOLDERS}) == 2)
    run.rounds(1)
    run.done.clear()
    run.rounds(2)
    assert run.names(0) > HOLDERS
    assert not HOLDERS & run.who(effects.Compute)


def test_holders_compute_when_nobody_else_can() -> None:
    run = HeldRun(0)
    run.kill("s0r0")
    run.rounds(2)
    assert run.who(effects.Compute) >= HOLDERS


@pytest.mark.slow
def test_a_holder_decides_a_dispute_between_contributors_in_the_time_that_a_cpu_needs() -> None:
    rounds = AveragingConfig(16, growth=0, flowing=True)  # a verdict has to come within its round
    run = HeldRun(2, consensus=ConsensusConfig(check_share=0.5), liar="c0", averaging=rounds, compute_s=2.0)
    run.kill("s0r0")
    run.rounds(2)

    def slowly(name: str, effect: Any) -> list[Any]:
        if name in HOLDERS and isinstance(effect, effects.Recompute):
            run.shards.submit(run.named(name), 6 * run.setup.min_timeout_s, lambda: None)
        return [effect]

    run.instead = slowly
    run.perform(run.named("c0"), effects.Cheat("flip"))
    run.rounds(1)  # only a first step convicts, and this one has begun
    run.until(lambda: run.decision.convicted)
    assert run.decision.convicted == (run.named("c0").peer,)
    assert len(HOLDERS & run.who(effects.Recompute)) == 1
    assert not run.who(effects.RestartShards)


def test_a_member_that_has_missed_some_averages_fetches_no_state() -> None:
    run = HeldRun(3, **LARGE)
    run.rounds(1)
    run.done.clear()
    run.begin(WorldFault(run.now, "freeze", ("c0",), 25.0))
    run.until(lambda: not run.takes_part("c0"))
    run.until(lambda: run.takes_part("c0"))
    assert {request.part for _, request in run.sent(ChunkRequest, "c0")} == {TransferKind.AVERAGE}


@pytest.mark.slow
def test_gpus_come_back_to_a_stage_whose_contributors_get_no_work() -> None:
    run = HeldRun(7, gpus=2, rebalance=True, averaging=AveragingConfig(2, growth=0, flowing=True))
    run.until(lambda: len(run.names(1)) == 4)
    contributors = run.names(0) - HOLDERS
    run.instead = lambda name, one: [] if name[0] == "c" and isinstance(getattr(one, "message", 0), Forward) else [one]
    run.until(lambda: run.names(0) > contributors | HOLDERS, 2000)
