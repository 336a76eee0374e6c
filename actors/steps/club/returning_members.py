"""The rules for members that switch off for hours, and come back with their stages, votes and disks."""

from __future__ import annotations

from collections.abc import Mapping

from actors.steps.consensus.committed_view import FEWEST_VOTERS, CommittedView, Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import RequestDenied
from actors.steps.consensus.messages import Decided, DecisionRequest
from actors.steps.shared.absence_policy import AbsencePolicy, Requests
from actors.steps.shared.step_state import StepContext

UNNOTICED_LOSS_S = 30.0
"""A newcomer waits this long before it becomes a further replica. It may have come to replace a machine
whose loss nobody has noticed yet, and its share may never allow it a second stage."""


def fewest_voters(context: StepContext) -> int:
    """Return how many members keep their votes through the night.

    Three do at least, so that the run depends on no single disk. In a small run, any majority of the members must be
    able to go on, whoever has switched off last. Only an even number of them can then spare a vote.
    """
    assigned = context.decision.assignments.keys()
    if len(assigned) > context.setup.committee_size:
        return FEWEST_VOTERS
    members = len(context.view.peers | (assigned & context.peers.reachable))
    return max(FEWEST_VOTERS, members if members % 2 else members - 1)


class ReturningMembers(AbsencePolicy):
    """An absence is normal in a club. The run keeps enough seats for those who are away, and waits for their disks."""

    voter_timeouts = 1.0  # a voter that is absent is probably off for hours
    awaits_lost_stages = True
    keeps_last_replica = False  # it takes the state along, and brings it back
    drops_paused_work = True  # a pause may last all night
    orders_checkpoints_anew = True  # each member has a store of its own
    reports_unproven_decisions = False  # honest members of the club's other runs have votes for other settings
    guests_share_store = True  # they have the sealed store, too, and the host may be off
    awaits_trustees = True  # they are switched off for hours, like the members
    announces_stored_checkpoints = True  # it may have the only copy
    posts_while_catching_up = False

    def __init__(self, context: StepContext) -> None:
        self._context = context

    @property
    def insists_on_checkpoints(self) -> bool:
        """Writers that are away will come back."""
        return self._context.setup.checkpoint_interval > 0

    # Who keeps a seat

    def may_unseat(self, members: int) -> bool:
        return members > fewest_voters(self._context)

    def may_leave(self, members: int, *, is_replaced: bool) -> bool:
        """The last member of a stage goes, too, and the others wait for it."""
        return self.may_unseat(members)

    def outlasts_failure(self, view: CommittedView, member: Voter) -> bool:
        """The others wait until its user has started it again."""
        return True

    def serving_members(self, stages: dict[str, int]) -> dict[str, int]:
        """Members that are switched off may keep their votes."""
        return {peer: stage for peer, stage in stages.items() if peer in self._context.peers.reachable}

    def expected_members(self, newest: Decision) -> list[Voter]:
        """Those who have handed their votes back are expected, too."""
        earlier = [proven.decision for proven in self._context.proofs.view_changes]
        return [member for decision in (*earlier, newest) for member in decision.members]

    # Newcomers and restarted processes

    def defers_assignment(self, wished_stage: int, strength: Mapping[int, float], waited_s: float) -> bool:
        """Only a newcomer that can serve an empty stage gets it at once; see `UNNOTICED_LOSS_S`."""
        takes_any_stage = wished_stage < 0
        has_empty_stage = not all(strength.values())
        is_needed = self.grants_wish(wished_stage, strength) or (takes_any_stage and has_empty_stage)
        return not is_needed and waited_s < UNNOTICED_LOSS_S

    def grants_wish(self, wished_stage: int, strength: Mapping[int, float]) -> bool:
        """A machine that replaces a lost one may ask for its stage."""
        return strength.get(wished_stage) == 0

    def is_new_process(self, generation: int, known: int) -> bool:
        """A copied vote that is used again goes back to its earlier generation."""
        return generation != known

    def member_reported(self, peer: str, generation: int, requests: Requests) -> None:
        """One that has asked for a seat as a later generation has taken its old seat again; see `CopiedVote`."""
        context = self._context
        if context.peers.generations.pop(peer, -1) > generation:
            requests.forget(peer)
            context.everyone.vote_resumed()

    def peer_lost(self, peer: str, requests: Requests) -> None:
        """Its next process has other wishes, and may have another folder."""
        requests.leaving.pop(peer, None)
        requests.forget(peer)
        self._context.peers.generations.pop(peer, None)

    # Other runs

    def may_be_of_another_run(self, peer: str, message: Decided) -> bool:
        """All runs of a club have one id and the same keys. Between two, some members are still in the old one."""
        context = self._context
        shown = [proven for proven in (*(message.earlier or ()), message.proven) if proven.proof.votes]
        views = {proven.decision.view_number: proven.decision.view for proven in shown}
        for first in (proven.decision for proven in shown if proven.decision.slot == 1):
            founders = (Voter(member.peer_id, 0, member.name, member.stage) for member in first.members)
            views.setdefault(0, CommittedView(0, tuple(sorted(founders))))
        checkable = [proven for proven in shown if proven.proof.view_number in views]
        if not checkable and message.earlier is None:
            context.send(peer, DecisionRequest(context.decision.slot))
            return True
        if not checkable or any(context.proofs.proves(views[proven.proof.view_number], proven) for proven in checkable):
            return False
        context.ignore("a decision of another run of the club")
        return True

    def answer_to_other_config(self, own_name: str) -> RequestDenied:
        """The sender must go on listening, to be shown the club's newest notice."""
        return RequestDenied(f"{own_name} is in another run of the club", False)
