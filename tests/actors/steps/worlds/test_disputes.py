"""Two replicas of a stage contradict each other, so that no majority can settle it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from actors.run_events.planning import MemberExcluded
from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.leader_messages import AveragingStalled, ReadyToCommit
from actors.steps.shared.arrays import digest
from actors.steps.shared.effects import ApplyUpdate, Notify, Send
from sharding.train_config import LostStagePolicy
from tests.worlds.steps.exact_model import NOISE
from tests.worlds.steps.seeds import SETTLE_S
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace

REPORTS: dict[str, dict[str, Any]] = {
    "hash": {"average_hash": "0" * 32},
    "norm": {"sum_of_squares": 1e300},
    "no proof": {"average_hash": "0" * 32, "sums": ()},
}


def other_sum(world: StepWorld, send: Send, *, signs: bool) -> Send:
    """Return a slice with other values than the liar has kept."""
    message: Any = send.message
    values = np.asarray(send.payload)[0] + np.float32(1)
    if signs and message.signed is not None:
        told = replace(message.signed, digest=digest(values), squares=float(np.square(values, dtype=float).sum()))
        proofs = world.named(world.liar).core.context.proofs
        order = (message.slot, message.ballot, message.number)
        message = replace(message, signed=proofs.sign_sum(order, message.chunk, told))
    return Send(send.to, message, (values,))


@pytest.mark.slow
@pytest.mark.parametrize("liar", ["s1r0", "s1r1"])
@pytest.mark.parametrize("lie", [*REPORTS, "two signed sums", "unsigned sum"])
def test_the_step_continues_without_the_replica_that_is_wrong_about_the_average(lie: str, liar: str) -> None:
    excluded = set()

    def meddle(who: str, effect: Any) -> list[Any]:
        if isinstance(effect, Notify) and isinstance(effect.event, MemberExcluded):
            excluded.add(effect.event.participant)
        match effect if who == liar and world.named(who).core.step < 6 else None:
            case Send(message=ReadyToCommit() as report) if lie in REPORTS:
                return [replace(effect, message=replace(report, **REPORTS[lie]))]
            case Send(message=GradientSlice(phase=AllReducePhase.GATHER)) if lie not in REPORTS:
                return [other_sum(world, effect, signs=lie == "two signed sums")]
        return [effect]

    world = StepWorld(1, (3, 2), trace=Trace(), meddle=meddle, liar=liar, liars=1, steps=6)
    assert world.settle(SETTLE_S) == ""
    assert excluded == {f"{liar} (stage 1)"}
    assert world.committed_at[0] < 20.0, "the first step does not wait for the liar as if it were still starting"
    assert {"s1r0", "s1r1"} <= {node.name for node in world.up() if node.core.stage == 1}, "no move leaves it alone"


@pytest.mark.parametrize("accuses", [False, True])
def test_no_false_norm_ends_the_run(accuses: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is wrong by very little, or infinite after the liar has had the other replica left out."""
    monkeypatch.setattr("actors.steps.rounds.replica_round.MAX_SIGNED_CHUNKS", 0)

    def meddle(who: str, effect: Any) -> list[Any]:
        if who != "s1r0" or not isinstance(effect, Send) or not isinstance(report := effect.message, ReadyToCommit):
            return [effect]
        other = world.named("s1r1").peer
        if accuses and len(report.counted) < world.setup.num_microbatches:
            return [replace(effect, message=AveragingStalled(report.slot, report.ballot, report.number, (other,)))]
        squares = float("inf") if accuses else report.sum_of_squares * (1 + 2e-6)
        return [replace(effect, message=replace(report, sum_of_squares=squares))]

    world = StepWorld(1, (3, 2), trace=Trace(), meddle=meddle, liar="s1r0", liars=1)
    assert world.settle(SETTLE_S) == "" and world.notes["excluded"]


def test_a_replica_that_accuses_all_others_is_left_out_and_never_holds_a_commit_alone() -> None:
    def meddle(who: str, effect: Any) -> list[Any]:
        if who != "s1r0" or not isinstance(effect, Send) or not isinstance(report := effect.message, ReadyToCommit):
            return [effect]
        others = tuple(member.peer_id for member in world.members if member.name != who)
        return [replace(effect, message=AveragingStalled(report.slot, report.ballot, report.number, others))]

    world = StepWorld(1, (2, 3), trace=Trace(), meddle=meddle, liar="s1r0", liars=1, rebalance=False)
    assert world.settle(SETTLE_S) == ""
    for record in world.decided.values():
        assert {"s0r0", "s0r1"} <= record.hashes.keys() and {"s1r1", "s1r2"} & record.hashes.keys()


def damaged_world(broken: str, times: int, **setup: Any) -> StepWorld:
    """Return a world in which the update of step 4 goes wrong at one replica, the first `times` times."""
    left = [True] * times

    def meddle(who: str, effect: Any) -> list[Any]:
        if who == broken and isinstance(effect, ApplyUpdate) and effect.step == 4 and left and left.pop():
            world.shards.engines[world.named(who).peer].parameters[NOISE] += 1
        return [effect]

    world = StepWorld(2, (2, 2), trace=Trace(), meddle=meddle, liar=broken, steps=8, rebalance=False, **setup)
    return world


def final_hashes(world: StepWorld) -> set[str]:
    return {world.named(name).core.context.held.parameter_hash for name in ("s1r0", "s1r1")}


@pytest.mark.slow
@pytest.mark.parametrize("broken", ["s1r0", "s1r1"])
@pytest.mark.parametrize(
    ("times", "setup", "rollbacks"),
    [
        (1, {"snapshot_interval": 2}, ((5, 4),)),
        (1, {"snapshot_interval": 1}, ((5, 4),)),  # the snapshot of commit 5 is damaged
        (2, {"snapshot_interval": 2}, ((5, 4), (5, 2))),
        (1, {"snapshot_interval": 2, "liars": 1}, ((5, 4),)),
        (1, {"checkpoint_interval": 3, "on_stage_lost": LostStagePolicy.ROLLBACK}, ((5, 3),)),
    ],
)
def test_replicas_with_different_parameters_repeat_the_steps_since_they_agreed(
    broken: str, times: int, setup: dict[str, Any], rollbacks: object
) -> None:
    world = damaged_world(broken, times, **setup)
    assert world.settle(SETTLE_S) == ""
    assert world.invariants.rollbacks == rollbacks and len(final_hashes(world)) == 1


def test_without_a_snapshot_one_replica_takes_the_parameters_of_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    world = damaged_world("s1r0", 1)
    monkeypatch.setattr(world.invariants.model, "matches", lambda *_: True)  # they may be the wrong ones
    assert world.settle(SETTLE_S) == ""
    assert world.notes["disputed"] == 1 and len(final_hashes(world)) == 1


def test_the_policy_stop_ends_the_run_when_all_snapshots_were_tried() -> None:
    world = damaged_world("s1r0", 99, snapshot_interval=2, on_stage_lost=LostStagePolicy.STOP)
    world.run(300.0)
    assert world.named("s0r0").core.context.decision.rollbacks == ((5, 4), (5, 2), (5, 0))
    assert "hold different parameters" in world.failures["s0r0"]


def test_a_replica_that_always_lies_about_its_parameters_causes_few_rollbacks(monkeypatch: pytest.MonkeyPatch) -> None:
    def meddle(who: str, effect: Any) -> list[Any]:
        if who == "s1r0" and isinstance(effect, Send) and isinstance(effect.message, ReadyToCommit):
            return [replace(effect, message=replace(effect.message, parameter_hash="1:00000000"))]
        return [effect]

    world = StepWorld(4, (3, 2), trace=Trace(), meddle=meddle, liar="s1r0", liars=1, steps=12, snapshot_interval=2)
    monkeypatch.setattr(world.invariants, "_check_record", lambda record: None)  # some records have the false hash
    assert world.settle(SETTLE_S) == ""
    assert len(world.invariants.rollbacks) <= 3
