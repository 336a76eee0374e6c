"""A promise or a vote is on disk before another member can hear of it: the order of effects, event by event."""

from __future__ import annotations

import pytest

from actors.steps.consensus.acceptor_state import AcceptorState, Proposal
from actors.steps.consensus.leader_messages import Heartbeat, Plan, StartAveraging
from actors.steps.consensus.membership_messages import AdmissionRequest
from actors.steps.consensus.messages import Accept, Accepted, BallotRejected, Decided, Prepare, Promise
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects, events
from orchestrator.testing.faults import WorldFault
from tests.actors.steps.support.builders import Desk, commit_of, decision_of, lead, plan_of, report_of, sent, voters
from tests.worlds.steps.world import StepWorld

ABC = voters(a=0, b=0, c=0)
DECISION = decision_of(ABC)
"""Slot 6: ballot 0 is a's, 1 is b's, 2 is c's."""
NEXT = commit_of(ABC, slot=6, step=4, averages={0: "x"})


def kept(done: list[effects.Effect]) -> AcceptorState:
    """The one vote that is written, before anything else is done."""
    assert isinstance(done[0], effects.SaveAcceptorState), done
    assert not any(isinstance(effect, effects.SaveAcceptorState) for effect in done[1:])
    return done[0].state


def desk(me: str, **changes: object) -> Desk:
    return Desk(me, DECISION, stages=1, **changes)  # type: ignore[arg-type]


def test_a_promise_is_written_before_it_is_sent() -> None:
    done = desk("a").hear("c", Prepare(6, 2, 2))
    vote = kept(done)
    assert (vote.slot, vote.promised, vote.accepted) == (6, 2, None)
    assert [(to, message.ballot) for to, message in sent(done, Promise)] == [("c", 2)]


def test_a_vote_is_written_before_it_is_sent() -> None:
    done = desk("b").hear("a", Accept(6, 0, NEXT))
    vote = kept(done)
    assert (vote.slot, vote.promised, vote.accepted) == (6, 0, Proposal(0, NEXT))
    assert sent(done, Accepted) == [("a", Accepted(6, 0, 1))]


def test_a_vote_after_a_promise_of_the_same_ballot_is_written_too() -> None:
    one = desk("a")
    one.hear("c", Prepare(6, 2, 2))
    vote = kept(one.hear("c", Accept(6, 2, NEXT)))
    assert (vote.promised, vote.accepted) == (2, Proposal(2, NEXT))


@pytest.mark.parametrize(
    "order",
    [
        Heartbeat(6, 2, 0, wants_reports=False),
        plan_of(6, 2, 1, {}, ("a",)),
        StartAveraging(6, 2, 1, 3, {0: ("a",)}, {"a": ()}),
    ],
    ids=["beat", "plan", "average"],
)
def test_a_higher_ballot_is_written_with_the_event_that_announced_it(order: object) -> None:
    one = desk("a")
    assert kept(one.hear("c", order)).promised == 2
    assert sent(one.hear("b", Prepare(6, 1, 2)), BallotRejected) == [("b", BallotRejected(6, 2))]


def test_a_rejection_that_ends_a_candidacy_is_written() -> None:
    one = desk("a")
    one.hear("b", BallotRejected(6, 2))
    assert isinstance(one.performed[-1][0], effects.SaveAcceptorState)
    assert kept(one.performed[-1]).promised == 2


def test_a_candidates_ballot_is_written_before_others_are_asked_for_it() -> None:
    one = desk("b")
    done = one.lose("a")
    assert kept(done).promised == 1
    assert [message for _, message in sent(done, Prepare)] == [Prepare(6, 1, 2)]


def test_a_proposer_has_its_own_vote_on_disk_before_others_see_the_proposal() -> None:
    one = desk("b")
    one.lose("a")
    done = one.hear("c", Promise(6, 1, None, report_of()))
    ((_, proposal),) = sent(done, Accept)
    vote = kept(done)
    assert vote.accepted == Proposal(1, proposal.decision)
    assert [m.peer_id for m in proposal.decision.members] == ["b", "c"]


def test_a_vote_that_decides_a_slot_at_once_is_written_before_it_is_sent() -> None:
    """The only vote in a view of one admits a joiner. The joiner learns it only when it is on disk."""
    alone = commit_of(voters(a=0), slot=5, assignments={"a": (0,), "x": (0,)})
    one = Desk("a", alone, stages=1)
    one.give(events.PeerUp("x"))
    join = AdmissionRequest(5, "X", 0, report_of(parameter_hash="p"))
    done = one.hear("x", join)
    ((to, decided),) = sent(done, Decided)
    assert to == "x" and decided.decision.slot == 6
    assert [m.peer_id for m in decided.decision.members] == ["a", "x"]
    assert kept(done).decision == decided.decision


def test_the_first_event_of_a_process_writes_its_restart_count() -> None:
    """Its orders have higher numbers than those of the process before, whose ballots it may use."""
    vote = AcceptorState(1, 4, 6, 0, None, DECISION)
    one = Desk("b", None, vote=vote, stages=1)
    assert kept(one.performed[0]).restart_count == 5


def test_a_new_view_is_written_as_soon_as_it_is_known_and_a_commit_only_with_the_next_vote() -> None:
    one = desk("b", up="ab")
    assert not any(isinstance(effect, effects.SaveAcceptorState) for effect in one.hear("a", Decided(NEXT)))
    one = desk("b", up="ab")
    changed = decision_of(voters(a=0, b=0), slot=7, view=3, assignments=DECISION.assignments)
    assert kept(one.hear("a", Decided(changed))).decision == changed


def test_in_view_0_nothing_is_written_as_no_generation_is_known() -> None:
    one = Desk("b", decision_of(ABC, view=0), stages=1)
    done = one.hear("c", Prepare(6, 2, 0))
    assert sent(done, Promise) and not any(isinstance(effect, effects.SaveAcceptorState) for effect in done)


def test_nothing_is_written_while_nothing_is_promised() -> None:
    one = desk("b")
    for done in (one.hear("a", Heartbeat(6, 0, 0, wants_reports=False)), one.give(events.PeerUp("a")), one.wait(1.0)):
        assert not any(isinstance(effect, effects.SaveAcceptorState) for effect in done)


@pytest.mark.parametrize("generation", [2, 0])
def test_a_process_without_a_vote_writes_none(generation: int) -> None:
    one = desk("a", generation=generation)
    done = [*one.hear("c", Prepare(6, 2, 2)), *one.hear("c", Accept(6, 2, NEXT))]
    assert not sent(done, Promise) and not sent(done, Accepted)
    assert not any(isinstance(effect, effects.SaveAcceptorState) for event in one.performed for effect in event)


def restarted(before: Desk, me: str, up: str = "abc") -> Desk:
    """The next process, with what is on the disk."""
    votes = [
        effect.state for done in before.performed for effect in done if isinstance(effect, effects.SaveAcceptorState)
    ]
    return Desk(me, None, vote=votes[-1], stages=1, up=up)


def test_after_a_restart_promises_and_votes_stand() -> None:
    before = desk("a")
    before.hear("b", Accept(6, 1, NEXT))
    before.hear("c", Prepare(6, 2, 2))
    one = restarted(before, "a")
    assert sent(one.hear("b", Accept(6, 1, NEXT)), BallotRejected) == [("b", BallotRejected(6, one.paxos.promised))]
    ((_, promise),) = sent(one.hear("c", Prepare(6, 5, 2)), Promise)
    assert promise.accepted == Proposal(1, NEXT)


def test_a_restarted_leader_uses_a_ballot_above_its_earlier_ones() -> None:
    """It had promised its own ballot 1; the next ballot of b, out of three members, is 4."""
    before = desk("b")
    before.lose("a")
    one = restarted(before, "b")
    assert one.paxos.promised == 4
    assert one.paxos.proposer is not None and one.paxos.proposer.ballot == 4


def test_a_restarted_leader_proposes_what_it_had_accepted() -> None:
    before = desk("b")
    before.hear("a", Accept(6, 0, NEXT))
    before.lose("a")
    one = restarted(before, "b", up="bc")
    ((_, proposal), *_) = sent(lead(one, {"c": report_of()}), Accept)
    assert proposal.decision == NEXT


class Watched(StepProtocol):
    """Looks at every event's effects in the order in which they are carried out."""

    disk: AcceptorState | None = None
    told = 0

    def handle(self, now: float, event: events.Event) -> list[effects.Effect]:
        """Every sent message must follow from what is on disk by then."""
        done = super().handle(now, event)
        for effect in done:
            if isinstance(effect, effects.SaveAcceptorState):
                self.disk = effect.state
            elif isinstance(effect, effects.Send):
                self._check(effect.message)
        return done

    def _check(self, message: object) -> None:
        disk = self.disk
        if not isinstance(message, Promise | Accepted | Prepare | Accept | Plan) or message.slot <= 1:
            return  # view 0 knows no lives yet, so no vote of it outlives its process
        assert disk is not None, "something is said before anything is written"
        if disk.decision.slot >= message.slot:
            return  # that slot is decided, and the disk says so
        self.told += 1
        written = disk.slot == message.slot or (message.ballot == 0 and not isinstance(message, Accepted))
        assert written and (disk.promised >= message.ballot or disk.slot < message.slot), message
        if isinstance(message, Accepted):
            assert disk.accepted is not None and disk.accepted.ballot >= message.ballot
        if isinstance(message, Promise) and message.accepted is not None:
            assert disk.accepted == message.accepted


@pytest.mark.slow
@pytest.mark.parametrize("layout", [[1], [2, 1], [3], [2, 2]], ids=str)
def test_in_any_run_nothing_is_sent_that_the_disk_does_not_hold(layout: list[int]) -> None:
    told = 0
    for seed in range(6):
        world = StepWorld(seed, layout, make=Watched, validate_every=0, snapshot_interval=2)
        names = [node.name for node in world.nodes.values()]
        for at, kind, who in ((3.0, "kill", names[0]), (6.0, "partition", names[-1]), (9.0, "kill", names[-1])):
            world.kernel.at(at + seed / 3, world.begin, WorldFault(at + seed / 3, kind, (who,), 4.0))
        assert world.settle(600.0) == ""
        told += sum(node.core.told for node in world.nodes.values() if isinstance(node.core, Watched))
    assert told > 20 or layout == [1], "a participant alone says nothing to others"
