"""Whether a quorum can be reached, and removal of lost voters by the owner."""

from __future__ import annotations

from typing import Any, TypeVar

import pytest

from actors.run_events.leadership import QuorumLost, QuorumRegained, RemovalRefused, VotersRemoved
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.membership_messages import RemoveVoters, removal_text
from actors.steps.member.quorum import Quorum
from actors.steps.shared.events import PeerLost
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.builders import context_of, decision_of, reported, sent, voters
from tests.actors.steps.support.whole import Whole

M = TypeVar("M")
FIVE = voters(a=0, b=0, c=0, d=1, e=1)


class Table:
    """Five voters in view 7, of which only these can be reached."""

    def __init__(self, usable: str = "ab", me: str = "a", view: int = 7, members: Any = FIVE) -> None:
        self.context: StepContext = context_of(decision_of(members, view=view), me=me, usable=usable)
        self.signed = True
        self.context.proofs.owner_signed = lambda message: self.signed
        self.quorum = Quorum(self.context)

    def dismiss(self, peers: str, view: int = 7, **generations: int) -> bool:
        """The owner says that these votes are lost."""
        return self.quorum.remove_voters(RemoveVoters(view, {peer: generations.get(peer, 1) for peer in peers}, "00"))

    def reported(self, kind: type[M]) -> list[M]:
        """Events of one class since the last time."""
        found = reported(self.context.out, kind)
        self.context.out.clear()
        return found


@pytest.mark.parametrize(
    ("members", "usable", "majority"),
    [(1, 1, True), (2, 1, False), (2, 2, True), (3, 1, False), (3, 2, True), (4, 2, False), (4, 3, True),
     (5, 2, False), (5, 3, True), (6, 3, False), (7, 4, True), (8, 4, False), (9, 5, True)],
)  # fmt: skip
def test_a_quorum_can_be_reached_if_more_than_half_of_the_voters_can(members: int, usable: int, majority: bool) -> None:
    everybody = tuple(Voter(peer, 1, peer.upper(), 0) for peer in "abcdefghi"[:members])
    assert Table("abcdefghi"[:usable], members=everybody).context.has_quorum is majority


def test_a_voter_is_lost_while_it_cannot_be_reached_or_if_it_is_back_as_another_generation() -> None:
    table = Table("abcd")
    table.context.peers.generations = {"b": 1, "c": 2, "d": 0}
    assert table.context.lost_votes() == {
        "c": "restarted, and has lost its saved decisions",
        "e": "cannot be reached",
    }
    assert table.context.restarted_voters() == {"c"}
    assert table.context.has_quorum


def test_in_view_0_any_generation_is_the_voter() -> None:
    table = Table("abcde", view=0)
    table.context.peers.generations = {"b": 9}
    assert table.context.restarted_voters() == set() and table.context.has_quorum


def test_a_lost_quorum_is_reported_once_with_the_missing_voters_and_so_is_its_return() -> None:
    table = Table("ab")
    table.context.peers.generations["e"] = 2
    table.quorum.review()
    table.quorum.review()
    why = (
        "2 of 5 participants are here, and 3 must agree (C, D cannot be reached; "
        "E restarted, and has lost its saved decisions)"
    )
    assert table.quorum.why_missing == why
    assert table.reported(QuorumLost) == [QuorumLost("A", why)]
    table.context.peers.reachable.add("c")
    table.quorum.review()
    assert (table.quorum.why_missing, table.reported(QuorumRegained)) == ("", [QuorumRegained("A")])
    table.quorum.review()
    assert table.reported(QuorumRegained) == []


def test_view_1_can_lose_its_quorum() -> None:
    table = Table("ab", view=1)
    table.quorum.review()
    assert table.reported(QuorumLost)


def test_a_lost_quorum_is_reported_again_if_the_reason_changes() -> None:
    table = Table("ab")
    table.quorum.review()
    table.context.peers.reachable.discard("b")
    table.quorum.review()
    assert len(table.reported(QuorumLost)) == 2


def test_participants_that_are_no_voters_and_view_0_report_no_lost_quorum() -> None:
    for table in (Table("ax", me="x"), Table("a", view=0)):
        table.quorum.review()
        assert table.quorum.why_missing == "" and not table.context.out


def test_the_named_voters_are_removed_and_all_reachable_members_are_told() -> None:
    table = Table("abx")
    assert table.dismiss("cde")
    assert table.context.view.removed == {"c", "d", "e"}
    assert (table.context.view.quorum, table.context.has_quorum) == (2, True)
    assert {to for to, _ in sent(table.context.out, RemoveVoters)} == {"b"}, "x is no member"
    assert table.reported(VotersRemoved) == [VotersRemoved(("C", "D", "E"), remaining=2)]


def test_more_voters_can_be_removed_later() -> None:
    table = Table("ab")
    assert table.dismiss("cd")
    table.context.peers.reachable.discard("b")
    assert table.dismiss("bcd")
    assert table.context.view.removed == {"b", "c", "d"}
    assert table.reported(VotersRemoved)[1:] == [VotersRemoved(("B", "C", "D"), remaining=2)]


@pytest.mark.parametrize(
    ("table", "peers", "values"),
    [
        (Table("ab"), "cde", {"signed": False}),
        (Table("abc"), "de", {}),
        (Table("ab"), "bcde", {}),
        (Table("ab"), "cde", {"view": 8}),
        (Table("ab"), "cde", {"view": 3}),
        (Table("ab"), "cde", {"c": 2, "d": 2, "e": 2}),
        (Table("ab"), "xyz", {}),
        (Table("ab"), "", {}),
        (Table("a", view=0), "bcde", {"view": 0}),
    ],
    ids=["not signed", "a majority is here", "one of them is here", "a later view", "an old view", "other lives",
         "strangers", "nobody", "view 0"],
)  # fmt: skip
def test_a_removal_that_is_not_signed_or_not_needed_or_for_others_changes_nothing(
    table: Table, peers: str, values: dict[str, Any]
) -> None:
    table.signed = values.pop("signed", True)
    before = table.context.view
    assert not table.dismiss(peers, **values)
    assert table.context.view == before
    assert not sent(table.context.out, RemoveVoters)


def test_a_refused_removal_is_reported_with_its_reason() -> None:
    table = Table("ab")
    table.dismiss("bcde")
    assert table.reported(RemovalRefused) == [RemovalRefused("B can be reached")]
    table.signed = False
    table.dismiss("cde")
    assert table.reported(RemovalRefused) == [RemovalRefused("the run's owner has not signed it")]
    enough = Table("abc")
    enough.dismiss("de")
    assert enough.reported(RemovalRefused) == [RemovalRefused("a quorum can be reached")]


@pytest.mark.parametrize(("view", "valid"), [(7, True), (6, True), (4, True), (3, False), (8, False)])
def test_a_removal_may_be_for_a_view_older_by_as_many_changes_as_it_names_voters(view: int, valid: bool) -> None:
    """Three are named in view 7: each of them may have been put out, or back, since view 4."""
    assert Table("ab").dismiss("cde", view=view) is valid


def test_voters_can_be_removed_from_view_1() -> None:
    assert Table("ab", view=1).dismiss("cde", view=1)


def test_a_repeated_removal_and_one_after_the_end_change_nothing() -> None:
    table = Table("ab")
    assert table.dismiss("cde") and not table.dismiss("cde") and not table.dismiss("cd")
    over = Table("ab")
    over.context.finished = True
    assert not over.dismiss("cde")


def test_a_voter_that_is_back_as_another_generation_can_be_removed() -> None:
    table = Table("abcde")
    table.context.peers.generations = {"c": 2, "d": 2, "e": 2}
    assert table.dismiss("cde")


@pytest.mark.parametrize(
    ("usable", "after", "removed"),
    [("ab", "abcde", "cde"), ("ab", "abde", "de"), ("abc", "abcde", ""), ("ab", "ab", ""), ("ab", "abxyz", "")],
    ids=["all stay", "one is out", "enough are back", "all are out", "replaced"],
)
def test_voters_stay_removed_until_a_decision_takes_them_out_of_the_view_or_enough_are_back(
    usable: str, after: str, removed: str
) -> None:
    table = Table("ab")
    assert table.dismiss("cde")
    before, known = table.context.view, table.context.decision
    table.context.peers.reachable = set(usable)
    members = [next((m for m in FIVE if m.peer_id == peer), Voter(peer, 1, peer, 0)) for peer in after]
    table.context.paxos.on_decided(decision_of(members, slot=6, view=8))
    table.quorum.decided(DecisionChange(known, before, table.context.decision))
    assert table.context.view.removed == set(removed)


def test_a_new_generation_of_a_removed_voter_may_vote() -> None:
    table = Table("ab")
    table.dismiss("cde")
    before, known = table.context.view, table.context.decision
    members = (*FIVE[:2], Voter("c", 2, "C", 0), *FIVE[3:])
    table.context.paxos.on_decided(decision_of(members, slot=6, view=8))
    table.quorum.decided(DecisionChange(known, before, table.context.decision))
    assert table.context.view.removed == {"d", "e"}


def test_members_that_come_later_are_told_the_removal_as_long_as_it_is_valid() -> None:
    table = Table("ab")
    table.quorum.peer_up("c")
    assert not sent(table.context.out, RemoveVoters)
    table.dismiss("cde")
    table.context.out.clear()
    table.quorum.peer_up("c")
    ((to, message),) = sent(table.context.out, RemoveVoters)
    assert to == "c" and message.voters == {"c": 1, "d": 1, "e": 1}
    table.context.out.clear()
    table.context.paxos.on_decided(decision_of(FIVE[:2], slot=6, view=8))
    table.quorum.peer_up("c")
    assert not sent(table.context.out, RemoveVoters)


def test_a_process_that_knows_a_removal_only_from_its_disk_cannot_forward_it() -> None:
    table = Table("ab")
    table.context.paxos.remove_voters(frozenset("cde"))
    table.quorum.peer_up("c")
    assert not sent(table.context.out, RemoveVoters)


def test_the_owner_s_signature_is_for_one_run_one_view_and_these_generations() -> None:
    signed = removal_text("run", 7, {"b": 1, "a": 2})
    assert signed == b"tessera/dismiss/1\nrun\n7\na:2\nb:1"
    others = [("other", 7, {"b": 1, "a": 2}), ("run", 8, {"b": 1, "a": 2}), ("run", 7, {"b": 2, "a": 2}),
              ("run", 7, {"b": 1})]  # fmt: skip
    assert all(removal_text(*other) != signed for other in others)


def test_a_drivers_removal_that_comes_before_the_losses_are_noticed_takes_effect_with_the_last() -> None:
    one = Whole(layout=(3, 2), is_supervised=True)
    view = one.context.view
    lost = {member.peer_id: member.generation for member in view.members[1:4]}
    one.hear(view.members[4].peer_id, RemoveVoters(view.number, lost, "00"))
    for peer in lost:
        assert not one.context.view.removed
        one.tell(PeerLost(peer, "its link has broken"))
    assert one.context.view.removed == lost.keys()
    assert not reported(one.out, RemovalRefused)
