"""What happens when a timer expires. Its peer is suspect at half of the time; then each timer has a consequence."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.steps.consensus.leader_messages import AveragingStalled
from actors.steps.consensus.membership_messages import AdmissionRequest, LeaveRequest
from actors.steps.consensus.messages import DecisionRequest, Prepare
from actors.steps.pipeline.messages import MicrobatchLate
from actors.steps.recovery.chunking import ChunksInMemory
from actors.steps.recovery.transfer_messages import ChunkRequest, ChunkUnavailable, StateRequest, TransferKind
from actors.steps.shared.effects import Departed, ExportGradient, ExportState, RestartShards, SuspectPeer
from actors.steps.shared.events import Computed, GradientExported, LeaveRequested, StateExported, Tick
from tests.actors.steps.member.ordered import average
from tests.actors.steps.recovery.giving import update
from tests.actors.steps.support.parts import STEP, forward, vector
from tests.actors.steps.support.whole import Whole

BEAT, FLOOR = 1.0, 2.0


def at(one: Whole, seconds: float, stalled: float = 0.0) -> list[Any]:
    """Handle the passing of time; return the effects."""
    one.now = seconds
    return one.tell(Tick(stalled))


def sent_on(**changes: Any) -> Whole:
    """s0a has sent microbatch 4 of the origin s0b to s1a, with the timeout of two stages: 24 s."""
    one = Whole(**changes)
    route = one.way("s0a", "s1a", origin="s0b")
    one.plan({4: route})
    one.hear("s0b", forward(4, 0, route), "in")
    one.tell(Computed(one.jobs()[0], ("out",), 0.0, 1.0))
    one.clear()
    return one


def quiet(one: Whole) -> None:
    """The leader is silent, which does not matter here."""
    one.context.timeouts.cancel(("leader",))


def test_a_peer_is_suspect_after_half_of_the_timeout_and_work_continues() -> None:
    one = sent_on()
    quiet(one)
    assert at(one, 11.9) == []
    (doubt,) = at(one, 12.0)
    assert isinstance(doubt, SuspectPeer) and doubt.peer == "s1a"
    assert "got no gradient back (waited 12 s)" in doubt.reason
    assert at(one, 13.0) == []


def test_a_participant_never_suspects_itself() -> None:
    """The first replica of a microbatch may be its origin itself, with the timeout of three stages."""
    one = Whole()
    one.plan({4: one.way("s0a", "s1a", origin="s0a")})
    quiet(one)
    one.context.timeouts.cancel(("shard", one.jobs()[0].number))
    one.clear()
    assert at(one, 18.0) == []
    assert one.context.timeouts.next_deadline() == 36.0


def test_a_leader_learns_which_replica_is_overdue() -> None:
    one = sent_on()
    quiet(one)
    at(one, 24.0)
    assert [(to, late.index, late.peer) for to, late in one.mail(MicrobatchLate)] == [("s1b", 4, "s1a")]
    assert one.notes() == ["overdue"]


def test_a_leader_learns_which_microbatch_is_overdue() -> None:
    one = Whole("s1a")
    one.plan({4: one.way("s0b", "s1a", origin="s1a")})
    quiet(one)
    one.clear()
    at(one, 36.0)
    assert [(to, late.index, late.peer) for to, late in one.mail(MicrobatchLate)] == [("s1b", 4, "s0b")]
    assert one.notes() == ["overdue"]


@pytest.mark.parametrize("kind", ["shard", "export", "apply", "load", "fetch"])
def test_silent_shards_are_replaced_if_other_replicas_hold_the_stage(kind: str) -> None:
    one = Whole()
    quiet(one)
    one.context.timeouts.after(0.0, (kind, 7), 5.0, f"no {kind}")
    assert at(one, 5.0) == [RestartShards(f"no {kind} (waited 5 s)")]


@pytest.mark.parametrize("kind", ["shard", "export", "apply", "load"])
def test_silent_shards_that_alone_hold_the_stage_get_more_time(kind: str) -> None:
    one = Whole(layout=(1, 2))
    quiet(one)
    one.context.timeouts.after(0.0, (kind, 7), 5.0, f"no {kind}")
    at(one, 5.0)
    assert one.wanted(RestartShards) == [] and one.notes() == ["slow"]
    assert one.context.timeouts.is_running((kind, 7))
    assert one.context.timeouts.next_deadline() == 5.0 + FLOOR


def test_a_checkpoint_that_does_not_load_is_given_up_even_without_other_replicas() -> None:
    one = Whole(layout=(1, 2))
    quiet(one)
    one.context.timeouts.after(0.0, ("fetch",), 5.0, "no checkpoint")
    assert at(one, 5.0) == [RestartShards("no checkpoint (waited 5 s)")]


def test_a_round_that_has_ended_is_not_stuck() -> None:
    one = Whole()
    quiet(one)
    one.context.timeouts.after(0.0, ("reduce",), 5.0, "stuck")
    assert at(one, 5.0) == []


def test_a_leader_repeats_its_request_each_heartbeat() -> None:
    one = Whole(leader="s0a")
    at(one, BEAT)
    assert [to for to, _ in one.mail(Prepare)] == ["s0b", "s1a", "s1b"]


def test_a_leaving_participant_repeats_its_notice_until_others_know() -> None:
    one = Whole("new", decided={"assignments": {"new": (0,)}})
    one.context.held.commit = -1
    one.tell(LeaveRequested("tired"))
    assert len(one.mail(DecisionRequest)) == 4
    at(one, BEAT)
    assert len(one.mail(DecisionRequest)) == 8
    at(one, 2 * BEAT)
    assert len(one.wanted(Departed)) == 1, "after a floor of patience without an answer"


def lose(*peers: str) -> Any:
    def change(one: Whole) -> None:
        one.context.peers.reachable -= set(peers)

    return change


def held(commit: int) -> Any:
    def change(one: Whole) -> None:
        one.context.held.commit = commit

    return change


def others(*, work: bool = False, hold: bool = False) -> Any:
    """Whether s0b works, and whether it held the newest average."""

    def change(one: Whole) -> None:
        one.context.plan.workers = frozenset({"s0a", "s1a", *(["s0b"] if work else [])})
        holders = ("s0a", "s1b", *(["s0b"] if hold else []))
        one.context.paxos.decision = replace(one.context.decision, holders=holders)

    return change


def applying(one: Whole) -> None:
    one.context.held.commit, one.context.held.applying = STEP - 1, update(STEP)


@pytest.mark.parametrize(
    ("changes", "alone"),
    [
        ([], False),
        ([lose("s0b")], True),
        ([lose("s1a", "s1b")], False),
        ([others()], True),
        ([others(work=True)], False),
        ([others(hold=True)], False),
        ([lose("s0b"), applying], True),
        ([lose("s0b"), held(STEP - 1)], False),  # its commit is useless for the step
        ([lose("s0b"), held(-1)], False),
        ([held(STEP - 1)], False),
    ],
)
def test_a_participant_knows_whether_it_alone_holds_its_stage(changes: list[Any], alone: bool) -> None:
    one = Whole()
    quiet(one)
    for change in changes:
        change(one)
    one.context.timeouts.after(0.0, ("shard", 7), 5.0, "no answer")
    at(one, 5.0)
    assert len(one.wanted(RestartShards)) == (0 if alone else 1)


def test_a_stuck_round_is_reported_to_the_leader() -> None:
    one = Whole()
    slot = one.context.paxos.slot
    one.hear("s1b", average(number=2, slot=slot, groups={0: ("s0a", "s0b")}))
    one.tell(GradientExported(STEP, one.wanted(ExportGradient)[0].number, vector(1, 2), frozenset()))
    quiet(one)
    at(one, 12.0)
    assert one.mail(AveragingStalled) == [("s1b", AveragingStalled(slot, 0, 2, ("s0b",)))]


def test_a_leader_that_is_silent_for_ten_heartbeats_is_replaced() -> None:
    one = Whole("s0a", leader="s1b")
    assert one.context.timeouts.next_deadline() is not None
    at(one, 9.9)
    assert one.context.paxos.proposer is None
    at(one, 10.0)
    assert one.context.paxos.proposer is not None, "after s1b comes s0a"


def test_an_unanswered_request_for_the_state_is_repeated() -> None:
    one = Whole(ready=False)
    quiet(one)
    assert one.context.timeouts.next_deadline() == 5.0
    at(one, 5.0)
    assert [to for to, _ in one.mail(StateRequest)] == ["s0b"]


def test_a_state_that_is_not_fetched_is_dropped() -> None:
    one = Whole()
    quiet(one)
    one.hear("s0b", StateRequest(-1, 0))
    assert len(one.wanted(ExportState)) == 1
    one.tell(StateExported(STEP, ChunksInMemory(vector(1, 2))))
    at(one, 12.0)
    one.hear("s0b", ChunkRequest(TransferKind.STATE, STEP, 0))
    assert one.mail(ChunkUnavailable) == [("s0b", ChunkUnavailable(TransferKind.STATE, STEP))]


def test_a_participant_without_a_vote_asks_each_heartbeat() -> None:
    one = Whole("new", decided={"assignments": {"new": (0,)}})
    at(one, BEAT)
    assert len(one.mail(AdmissionRequest)) == 4
    at(one, 2 * BEAT)
    assert len(one.mail(AdmissionRequest)) == 8


def test_a_member_that_wants_to_leave_repeats_it_each_heartbeat() -> None:
    one = Whole()
    quiet(one)
    one.tell(LeaveRequested("tired"))
    assert len(one.mail(LeaveRequest)) == 3
    at(one, BEAT)
    assert len(one.mail(LeaveRequest)) == 6


def test_a_stall_extends_all_timers_and_asks_for_decisions() -> None:
    one = sent_on()
    quiet(one)
    out = at(one, 30.0, stalled=30.0)
    assert [(effect.to, effect.message) for effect in out] == [
        (peer, DecisionRequest(one.context.decision.slot)) for peer in ("s0b", "s1a", "s1b")
    ]
    assert one.context.timeouts.next_deadline() == 42.0
