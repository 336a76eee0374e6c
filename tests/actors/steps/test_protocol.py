"""One participant as a whole: its state, peers that come and go, expired timers, the end of the run."""

from __future__ import annotations

from typing import Any

import pytest

from actors.run_events.leadership import LeaderChanged
from actors.steps.consensus.commit_record import Traffic
from actors.steps.consensus.leader_messages import Heartbeat, LabsAwaited, ReportUpdate
from actors.steps.consensus.membership_messages import Abort, AdmissionRequest, RemoveVoters, StateAttestation
from actors.steps.consensus.messages import Accept, Decided, DecisionRequest, Prepare, Promise
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.pipeline.messages import Forward
from actors.steps.protocol import StepProtocol
from actors.steps.recovery.checkpoint_messages import CheckpointAnnounced, HandingOver
from actors.steps.shared import effects, events
from actors.steps.shared.shard_jobs import Purpose
from sharding.train_config import LostStagePolicy
from tests.actors.steps.support.builders import (
    Desk,
    commit_of,
    commit_record,
    decision_of,
    leading,
    notes,
    plan_of,
    report_of,
    reported,
    sent,
    step_setup,
    voters,
)
from tests.actors.steps.support.signatures import PeerSignatures

ABC = voters(a=0, b=0, c=0)
CHANGE = decision_of(ABC)
"""Slot 6: ballot 0 is a's."""


def desk_of(me: str = "b", **changes: Any) -> Desk:
    return Desk(me, CHANGE, **{"stages": 1, **changes})


def failed(done: list[effects.Effect]) -> list[effects.Failed]:
    return [effect for effect in done if isinstance(effect, effects.Failed)]


# Its state


def test_a_member_knows_whether_it_leads_and_what_it_holds() -> None:
    leader, member = desk_of("a").core, desk_of("b").core
    assert (leader.is_voter, leader.is_leader, leader.started, leader.finished) == (True, True, True, False)
    assert (member.is_voter, member.is_leader, member.step, member.commit) == (True, False, 3, 3)


def test_another_generation_has_no_vote_and_does_not_lead() -> None:
    one = desk_of("a", generation=2).core
    assert (one.is_voter, one.is_leader) == (False, False)


def test_a_process_without_a_decision_is_in_step_0_of_a_run_that_has_not_begun() -> None:
    one = Desk("x", None, held=-1).core
    assert (one.is_voter, one.started, one.step, one.commit, one.paused) == (False, False, 0, -1, False)
    first = decision_of(ABC, slot=0, step=0, view=0)
    assert not Desk("b", first, held=-1, stages=1).core.started


def test_a_lost_quorum_is_the_first_reason_for_a_pause() -> None:
    desk = leading(CHANGE, "bc", stages=1)
    assert desk.core.why_paused == ""
    desk.lose("b", gone=False)
    assert desk.core.why_paused == ""
    desk.lose("c", gone=False)
    assert desk.core.why_paused.startswith("1 of 3 participants are here") and desk.core.paused
    assert desk_of("b").core.why_paused == ""


def test_waiting_for_stages_to_be_built_is_no_pause() -> None:
    begins = decision_of(ABC, step=0)
    assert not leading(begins, "", stages=1).core.paused


# Peers


def test_a_peer_that_comes_up_is_asked_for_decisions_once() -> None:
    desk = desk_of(up="a")
    done = desk.give(events.PeerUp("c"))
    assert sent(done, DecisionRequest) == [("c", DecisionRequest(5, has_store=False))]
    assert [to for to, _ in sent(done, ReportUpdate)] == ["a"], "b reaches c now"
    assert desk.give(events.PeerUp("c")) == [], "that is known"


def test_a_peer_outside_the_view_changes_nothing_for_the_leader() -> None:
    done = desk_of().give(events.PeerUp("x"))
    assert sent(done, DecisionRequest) and not sent(done, ReportUpdate)


def test_a_participant_without_a_vote_asks_for_one_as_soon_as_a_peer_is_up() -> None:
    log = {**CHANGE.assignments, "x": (0,)}
    desk = Desk("x", decision_of(ABC, assignments=log), up="", stage=0, stages=1)
    assert not sent(desk.begun, AdmissionRequest)
    assert [to for to, _ in sent(desk.give(events.PeerUp("a")), AdmissionRequest)] == ["a"]


def test_a_dead_peer_that_comes_up_is_not_dead() -> None:
    desk = desk_of()
    assert notes(desk.lose("c"), "lost") == ["C (stage 0): it does not answer"]
    assert desk.core.context.peers.gone == {"c": "it does not answer"}
    assert not notes(desk.lose("c"), "lost"), "said once"
    desk.give(events.PeerUp("c"))
    assert desk.core.context.peers.gone == {} and "c" in desk.core.context.peers.reachable


def test_a_peer_that_left_is_not_reported_and_an_unreachable_one_is_not_gone() -> None:
    desk = desk_of()
    assert not notes(desk.lose("c", polite=True), "lost") and "c" in desk.core.context.peers.gone
    other = desk_of()
    done = other.lose("c", gone=False)
    assert not notes(done, "lost") and other.core.context.peers.gone == {}
    assert [message.report.unreachable for _, message in sent(done, ReportUpdate)] == [("c",)]


def test_a_peer_that_comes_up_gets_the_removal_and_the_newest_checkpoint() -> None:
    desk = desk_of(up="")
    desk.core.context.saved.newest_checkpoint = (0, 3)
    desk.hear("b", RemoveVoters(2, {"a": 1, "c": 1}, "00"))
    done = desk.give(events.PeerUp("x"))
    assert [to for to, _ in sent(done, RemoveVoters)] == ["x"]
    assert sent(done, CheckpointAnnounced) == [("x", CheckpointAnnounced(0, 3))]


def test_after_a_removal_the_next_of_the_remaining_voters_leads() -> None:
    desk = desk_of(up="")
    done = desk.hear("b", RemoveVoters(2, {"a": 1, "c": 1}, "00"))
    assert notes(done, "resumed") and not desk.core.paused
    assert reported(done, LeaderChanged) == [LeaderChanged("B", 3, 1)]


def test_votes_stay_removed_while_their_members_are_in_the_view() -> None:
    desk = desk_of(up="")
    desk.hear("b", RemoveVoters(2, {"a": 1, "c": 1}, "00"))
    desk.hear("x", Decided(decision_of(ABC, slot=6)))
    assert not desk.core.paused and desk.core.context.view.removed == {"a", "c"}


# Time


def test_a_stalled_process_blames_no_peer_and_asks_for_decisions() -> None:
    desk = desk_of()
    desk.wait(5.0)
    desk.now += 100.0
    done = desk.give(events.Tick(100.0))
    assert [to for to, _ in sent(done, DecisionRequest)] == ["a", "c"]
    assert not sent(done, Prepare) and not any(isinstance(effect, effects.SuspectPeer) for effect in done)
    assert not sent(desk.wait(4.9), Prepare)
    assert sent(desk.wait(0.1), Prepare), "ten beats in which it ran"


def test_a_silent_peer_is_suspect_after_half_of_the_timeout() -> None:
    desk = desk_of()
    assert not any(isinstance(effect, effects.SuspectPeer) for effect in desk.wait(4.9))
    doubts = [effect for effect in desk.wait(0.1) if isinstance(effect, effects.SuspectPeer)]
    assert [doubt.peer for doubt in doubts] == ["a"]
    assert "step 3: its leader A (stage 0) is silent (waited 5 s)" in doubts[0].reason
    own = desk_of(works=False, max_in_flight=1)
    own.hear("a", plan_of(6, 0, 1, {"b": (1,)}, ("b",)))
    done = own.wait(119.0)
    assert not [effect for effect in done if isinstance(effect, effects.SuspectPeer) and effect.peer == "b"]


def forward(desk: Desk) -> list[effects.Effect]:
    """It gets something to compute, which its shards never finish."""
    return desk.hear("a", Forward(3, 1, Purpose.TRAIN, 0, PlannedRoute((6, 0, 2), "a", ("b",))))


def beating(desk: Desk, seconds: int) -> list[effects.Effect]:
    """Time passes, and the leader is there."""
    done: list[effects.Effect] = []
    for _ in range(seconds):
        done += desk.hear("a", Heartbeat(6, 0, 0, wants_reports=False)) + desk.wait(1.0)
    return done


@pytest.mark.parametrize(("workers", "restarts"), [("bc", True), ("b", False)])
def test_silent_shards_are_replaced_unless_they_alone_hold_the_stage(workers: str, restarts: bool) -> None:
    """Six shortest timeouts of ten seconds, for each of two jobs."""
    desk = desk_of()
    desk.hear("a", plan_of(6, 0, 1, {"a": (1,)}, tuple(workers)))
    forward(desk)
    assert not [effect for effect in beating(desk, 119) if isinstance(effect, effects.RestartShards)]
    done = beating(desk, 2)
    assert bool([effect for effect in done if isinstance(effect, effects.RestartShards)]) is restarts
    assert bool(notes(done, "slow")) is not restarts


# The end


def test_the_times_of_a_process_begin_with_it() -> None:
    one = StepProtocol(step_setup(), ABC[0], ABC, Traffic, PeerSignatures("a"), 1000.0)
    assert one.context.times.decided_at == 1000.0


def test_a_user_ends_the_run_for_all() -> None:
    desk = desk_of()
    done = desk.give(events.StopRequested("enough"))
    assert sent(done, Abort) == [(to, Abort("enough", stopped=True)) for to in "ac"]
    assert failed(done) == [effects.Failed("enough", stopped=True)] and done[-1] == failed(done)[0]
    assert desk.core.failed == "enough" and desk.core.next_deadline() is None
    assert desk.give(events.StopRequested("again")) == [] and desk.hear("a", Prepare(6, 0, 2)) == []


def test_after_the_end_of_the_run_no_effect_follows() -> None:
    """It begins without anybody that has the corpus, which its leader sees while the first slot begins."""
    begins = commit_of(ABC, step=0, view=1, record=commit_record(-1, sources=[]))
    done = Desk("a", begins, stages=1, snapshot_interval=1).begun
    assert isinstance(done[-1], effects.Failed) and "none can originate microbatches" in done[-1].reason


def test_a_leader_learns_the_checkpoints_in_the_store_and_failures_are_reported() -> None:
    desk = leading(decision_of(voters(a=0, b=0, c=0, d=1), slot=7), "bc", on_stage_lost=LostStagePolicy.ROLLBACK)
    desk.hear("d", Promise(8, 0, None, report_of(2)))
    assert any(isinstance(effect, effects.ListCheckpoints) for effect in desk.wait(10.0))
    ((_, proposal), *_) = sent(desk.give(events.CheckpointsListed(((0, 2),))), Accept)
    assert proposal.decision.resumed_from == (0, 2)
    assert notes(desk.give(events.SaveFailed(0, 3, "full")), "checkpoint") == [
        "the checkpoint of commit 3 cannot be written: full"
    ]


def test_a_participant_does_not_pass_the_end_of_the_run_on() -> None:
    done = desk_of().hear("a", Abort("enough", stopped=True))
    assert done == [effects.Failed("enough", stopped=True)]


def test_a_local_failure_is_told_to_all() -> None:
    done = desk_of().give(events.LocalFailure("no device"))
    assert sent(done, Abort) == [(to, Abort("no device", alone=True)) for to in "ac"]
    assert failed(done) == [effects.Failed("no device")]


def test_the_run_continues_without_a_participant_that_fails_unless_it_is_the_last_of_its_stage() -> None:
    desk = Desk("a", decision_of(voters(a=0, b=0, c=1)))
    assert not failed(desk.hear("b", Abort("no device", alone=True)))
    assert "b" in desk.core.context.peers.gone
    assert failed(desk.hear("c", Abort("no device", alone=True))) == [effects.Failed("no device")]


def test_a_participant_without_a_vote_does_not_end_the_run() -> None:
    assert not failed(desk_of().hear("x", Abort("enough", stopped=True)))


def test_the_run_ends_when_more_voters_say_so_than_may_lie() -> None:
    desk = Desk("a", decision_of(voters(a=0, b=0, c=1, d=1), liars=1))
    assert not failed(desk.hear("b", Abort("enough"))) and not failed(desk.hear("b", Abort("enough")))
    assert failed(desk.hear("c", Abort("enough"))) == [effects.Failed("enough")]


def test_after_the_end_only_peers_and_requests_for_decisions_matter() -> None:
    desk = desk_of()
    desk.hear("a", Decided(decision_of(ABC, slot=6, finished=True)))
    assert desk.give(events.ShardsLost("killed")) == [] and desk.give(events.Tick()) == []
    assert desk.hear("c", CheckpointAnnounced(0, 3)) == [] and forward(desk) == []
    assert desk.lose("c", gone=False) == [] and desk.give(events.PeerUp("c")) == []
    assert [to for to, _ in sent(desk.hear("c", DecisionRequest(5)), Decided)] == ["c"]


def test_messages_to_itself_are_handled_within_the_event() -> None:
    desk = leading(decision_of(voters(a=0)), "", stages=1)
    assert not sent(desk.begun, Prepare)
    assert "a" not in {to for event in desk.performed for to, _ in sent(event, object)}


def test_only_members_report_progress_of_checkpoints() -> None:
    desk = desk_of()
    desk.hear("x", CheckpointAnnounced(0, 3))
    assert desk.core.context.saved.newest_checkpoint == (-1, -1)
    desk.hear("c", CheckpointAnnounced(0, 3))
    assert desk.core.context.saved.newest_checkpoint == (0, 3)


def test_an_attestation_is_for_the_leader_only() -> None:
    desk = Desk("b", decision_of(ABC, assignments={**CHANGE.assignments, "x": (0,)}), stages=1)
    assert desk.hear("a", StateAttestation(6, 0, "x", 1, 3)) == []


@pytest.mark.parametrize("message", [Abort("enough", stopped=True), Abort("no device", alone=True)])
def test_a_participant_with_a_ticket_ends_only_its_own_work(message: Abort) -> None:
    desk = Desk("a", decision_of(voters(a=0, b=0, c=1), tickets={"its ticket": "c"}))
    assert not failed(desk.hear("c", message))
    assert "c" in desk.core.context.peers.gone


@pytest.mark.parametrize("message", [HandingOver(5), LabsAwaited({})], ids=["handover", "labs"])
def test_a_message_that_only_a_club_of_labs_knows_is_ignored_elsewhere(message: object) -> None:
    desk = desk_of()
    desk.hear("a", message)
    assert desk.core.context.ignored["a message of another kind of run"] == 1
