"""Peers that come and go: others do the work of a lost peer, and a peer that is back learns what it missed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.leader_messages import Plan, ReportUpdate
from actors.steps.consensus.membership_messages import AdmissionRequest, RemoveVoters
from actors.steps.consensus.messages import Decided, DecisionRequest, Prepare, Promise
from actors.steps.recovery.checkpoint_messages import CheckpointAnnounced, PartWritten
from actors.steps.recovery.chunking import ChunksInMemory
from actors.steps.recovery.transfer_messages import ChunkRequest, StateOffer, StateRequest, TransferKind
from actors.steps.shared.effects import ExportState, SavePart
from actors.steps.shared.events import PartSaved, PeerLost, PeerUp, StateExported, Tick
from tests.actors.steps.recovery.giving import state_offer
from tests.actors.steps.support.parts import STEP, vector
from tests.actors.steps.support.whole import Whole


def lost(peer: str, *, gone: bool = True, polite: bool = False) -> PeerLost:
    return PeerLost(peer, "its process died", gone, polite)


def test_a_peer_that_is_not_in_the_view_has_a_name_in_messages() -> None:
    one = Whole()
    one.tell(PeerUp("0123456789abcdef", "ann"))
    assert one.context.name("0123456789abcdef") == one.context.named("0123456789abcdef") == "ann"
    assert one.context.name("fedcba9876543210") == "fedcba987654"


def test_a_reachable_peer_is_asked_for_newer_decisions() -> None:
    one = Whole()
    one.tell(lost("s1a"))
    assert "s1a" not in one.context.peers.reachable and one.context.peers.gone == {"s1a": "its process died"}
    one.clear()
    one.tell(PeerUp("s1a"))
    assert "s1a" in one.context.peers.reachable and one.context.peers.gone == {}
    assert one.mail(DecisionRequest) == [("s1a", DecisionRequest(one.context.decision.slot, has_store=False))]
    one.clear()
    assert one.tell(PeerUp("s1a")) == [], "it was there already"


def test_a_peer_that_comes_up_learns_the_newest_checkpoint() -> None:
    one = Whole()
    one.tell(lost("s1a"))
    one.context.saved.newest_checkpoint = (0, STEP)
    one.tell(PeerUp("s1a"))
    assert one.mail(CheckpointAnnounced) == [("s1a", CheckpointAnnounced(0, STEP))]


def test_a_member_reports_when_it_loses_another_and_when_it_reaches_it_again() -> None:
    one = Whole()
    one.tell(lost("s1a", gone=False))
    assert [(to, word.report.unreachable) for to, word in one.mail(ReportUpdate)] == [("s1b", ("s1a",))]
    one.tell(PeerUp("s1a"))
    assert [word.report.unreachable for _, word in one.mail(ReportUpdate)] == [("s1a",), ()]
    one.clear()
    one.tell(PeerUp("stranger"))
    one.tell(lost("stranger"))
    assert one.mail(ReportUpdate) == [], "it is no member"


@pytest.mark.parametrize(
    ("event", "noted", "gone"),
    [
        (lost("s1a"), True, True),
        (lost("s1a", polite=True), False, True),  # it has left the mesh
        (lost("s1a", gone=False), False, False),  # only its link broke
    ],
)
def test_a_death_is_reported_once(event: PeerLost, noted: bool, gone: bool) -> None:
    one = Whole()
    one.tell(event)
    one.tell(event)
    assert one.notes().count("lost") == noted
    assert ("s1a" in one.context.peers.gone) is gone and "s1a" not in one.context.peers.reachable


def test_a_leader_gives_the_work_of_a_lost_replica_to_another_one() -> None:
    """It stays with the replicas that may have counted it, and others are not disturbed."""
    one = Whole(leader="s0a")
    report = MemberReport(1, STEP, {}, 1.0, True, "same", parameter_hash="parameters")
    for peer in ("s0b", "s1a", "s1b"):
        one.hear(peer, Promise(one.context.paxos.slot, 0, None, report))
    one.now = 1.0
    one.tell(Tick())
    before = dict(one.context.plan.routes)
    assert {route.replicas[1] for route in before.values()} == {"s1a", "s1b"}
    one.tell(lost("s1a", gone=False))
    for key, route in one.context.plan.routes.items():
        if before[key].replicas[1] == "s1b":
            assert route == before[key]
        else:
            assert route.plan > before[key].plan and route.replicas == (before[key].replicas[0], "s1b")


def test_a_lost_provider_is_replaced_and_one_that_comes_up_is_asked() -> None:
    one = Whole(layout=(3, 2), ready=False)
    one.hear("s0b", state_offer())
    one.hear("s0c", state_offer())
    assert [to for to, _ in one.mail(ChunkRequest)] == ["s0b"] * 3
    one.clear()
    one.tell(lost("s0b"))
    assert [(to, get.chunk) for to, get in one.mail(ChunkRequest)] == [("s0c", 0), ("s0c", 1), ("s0c", 2)]
    alone = Whole(layout=(2, 2), ready=False)
    alone.tell(lost("s0b"))
    alone.clear()
    alone.tell(PeerUp("s0b"))
    assert [to for to, _ in alone.mail(StateRequest)] == ["s0b"]


def test_a_lost_peer_drops_out_of_the_provider_and_asks_again_when_it_is_back() -> None:
    one = Whole()
    one.hear("s0b", StateRequest(-1, 0))
    assert len(one.wanted(ExportState)) == 1
    one.tell(lost("s0b"))
    one.tell(PeerUp("s0b"))
    one.tell(StateExported(STEP, ChunksInMemory(vector(1, 2))))
    assert one.mail(StateOffer) == []
    one.hear("s0b", StateRequest(-1, 0))
    assert [(to, offer.part) for to, offer in one.mail(StateOffer)] == [("s0b", TransferKind.STATE)]


def test_a_request_of_an_unreachable_replica_is_answered_when_it_comes_up() -> None:
    one = Whole()
    one.tell(lost("s0b"))
    one.hear("s0b", StateRequest(-1, 0))
    one.tell(StateExported(STEP, ChunksInMemory(vector(1, 2))))
    assert one.mail(StateOffer) == []
    one.tell(PeerUp("s0b"))
    assert [to for to, _ in one.mail(StateOffer)] == ["s0b"]


def test_a_dead_leader_is_replaced_at_once_and_an_unreachable_one_is_awaited() -> None:
    for gone in (True, False):
        one = Whole("s0a", leader="s1b")
        one.tell(lost("s1b", gone=gone))
        assert bool(one.mail(Prepare)) is gone, "s0a is the next in turn"


def test_a_participant_without_a_vote_asks_peers_that_come_up() -> None:
    one = Whole("new", decided={"assignments": {"new": (0,)}})
    one.tell(lost("s1a"))
    one.clear()
    one.tell(PeerUp("s1a"))
    assert "s1a" in [to for to, _ in one.mail(AdmissionRequest)] and one.mail(ReportUpdate) == []


def test_another_replica_writes_the_part_of_a_lost_one() -> None:
    one = Whole(checkpoint_interval=1)
    one.commit()
    assert one.wanted(SavePart) == [SavePart(0, STEP + 1, 0, 2)]
    one.tell(lost("s0b"))
    assert one.wanted(SavePart)[1:] == [SavePart(0, STEP + 1, 1, 2)]


def test_a_peer_that_comes_up_learns_which_parts_are_written() -> None:
    one = Whole(checkpoint_interval=1)
    one.commit()
    one.tell(PartSaved(0, STEP + 1, 0, b"mine"))
    one.tell(lost("s0b", gone=False))
    one.clear()
    one.tell(PeerUp("s0b"))
    assert one.mail(PartWritten) == [("s0b", PartWritten(0, STEP + 1, 0, 0, b"mine"))]


def test_a_leader_does_not_wait_for_lost_peers() -> None:
    """It asks all members what they hold; three of four have answered, and the fourth dies."""
    one = Whole(leader="s0a")
    report = MemberReport(1, STEP, {}, 1.0, True, "same", parameter_hash="parameters")
    for peer in ("s0b", "s1a"):
        one.hear(peer, Promise(one.context.paxos.slot, 0, None, report))
    assert one.mail(Plan) == []
    one.tell(lost("s1b", gone=False))
    assert {to for to, _ in one.mail(Plan)} == {"s0b", "s1a"}


def test_a_peer_that_comes_up_learns_which_voters_were_removed() -> None:
    one = Whole(layout=(3, 2))
    for peer in ("s0c", "s1a", "s1b"):
        one.tell(lost(peer, gone=False))
    word = RemoveVoters(1, {"s0c": 1, "s1a": 1}, "00")
    one.hear("s0b", word)
    one.clear()
    one.tell(PeerUp("s1b"))
    assert one.mail(RemoveVoters) == [("s1b", word)]


def test_a_participant_without_a_vote_asks_nothing_when_a_peer_is_lost() -> None:
    one = Whole("new", decided={"assignments": {"new": (0,)}})
    one.tell(lost("s1a", gone=False))
    assert one.mail(AdmissionRequest) == []


def test_a_lost_quorum_is_reported_and_so_is_its_return() -> None:
    one = Whole()
    one.tell(lost("s0b", gone=False))
    assert "paused" not in one.notes()
    one.tell(lost("s1a", gone=False))
    assert one.notes().count("paused") == 1 and one.core.paused
    one.tell(PeerUp("s0b"))
    assert one.notes().count("resumed") == 1 and not one.core.paused


def test_a_leader_asks_a_peer_that_comes_up_what_it_holds() -> None:
    one = Whole(leader="s0a")
    one.tell(lost("s1b", gone=False))
    one.clear()
    one.tell(PeerUp("s1b"))
    assert one.core.is_leader and [to for to, _ in one.mail(Prepare)] == ["s1b"]


def test_after_the_end_only_reachability_is_tracked() -> None:
    one = Whole()
    one.hear("s1b", Decided(replace(one.newest, slot=99, finished=True)))
    assert one.core.finished
    one.clear()
    assert len(one.tell(lost("s1a"))) == 1 and one.notes() == ["lost"]
    assert "s1a" not in one.context.peers.reachable
    assert one.tell(PeerUp("s1a")) == [] and "s1a" in one.context.peers.reachable
