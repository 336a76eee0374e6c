"""Fetches the details of a commit from the voters, and provides them.

A commit's *details* are its figures for each member, such as work and speed. In a large run only the voters get them,
and the other members only their digest. The participant that writes the run's report needs them, so it raises
`DetailsWanted`. This part then sends `DetailsRequest` to one voter after the other, and ends with `DetailsFetched`.
"""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.details import Details, DetailsError, DetailsReader
from actors.steps.consensus.messages import DetailsAnswer, DetailsRequest
from actors.steps.member.allowance import Allowance
from actors.steps.shared.effects import DetailsFetched
from actors.steps.shared.events import DetailsWanted, Event
from actors.steps.shared.part import Part, on_event, on_message
from actors.steps.shared.step_state import StepContext

ANSWER_HEARTBEATS = 2
"""After this many heartbeats without an answer, the next voter is asked."""
PATIENCE = 3
"""Minimum timeouts after which details are given up, if some voters have not answered."""


def is_about_details(event: Event) -> bool:
    """Whether `DetailsTransfer` handles an event."""
    return isinstance(getattr(event, "message", event), DetailsWanted | DetailsRequest | DetailsAnswer)


@dataclass
class _Wanted:
    """The details of one commit."""

    digest: bytes
    given_up_at: float
    lacking: set[str]
    """Voters that have said that they do not have them, or have sent others."""
    asked: int = 0
    """The number of requests so far, which selects the next voter."""
    due: float = 0.0
    """When the next voter is asked."""


class DetailsTransfer(Part):
    """Fetches the details of commits from voters for the participant that writes the report, and provides them.

    It has no timer, as it also works after the end of the run: `DetailsWanted` is repeated until it is answered.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._wanted: dict[int, _Wanted] = {}
        """Slot -> the details that are wanted of it."""
        self._allowance = Allowance(context)

    @on_message(DetailsRequest)
    def requested(self, peer: str, message: DetailsRequest) -> None:
        """Send the details of a slot to the participant that writes the report, within its allowance."""
        packed = self._context.kept_details.of(message.slot)
        if self._allowance.take(peer, len(packed)):
            self._context.send(peer, DetailsAnswer(message.slot, packed))

    @on_event(DetailsWanted)
    def wanted(self, event: DetailsWanted) -> None:
        """Ask for what is new or overdue, and forget what is not wanted any more."""
        context = self._context
        until = context.now + PATIENCE * context.setup.min_timeout_s
        self._wanted = {slot: self._wanted.get(slot) or _Wanted(digest, until, set()) for slot, digest in event.commits}
        for slot, wanted in list(self._wanted.items()):
            if context.now >= wanted.due:
                self._ask(slot)

    def _ask(self, slot: int) -> None:
        """Ask the next voter, or give up. Participants begin with different voters, and ask the leader last."""
        context = self._context
        wanted = self._wanted[slot]
        me = self._context.me.peer_id
        voters = [voter.peer_id for voter in context.view.voting if voter.peer_id not in {me, *wanted.lacking}]
        reachable = [peer for peer in voters if peer in context.peers.reachable]
        # While the run goes on, an unreachable voter may return.
        candidates = reachable if context.finished or context.failed else voters
        if not candidates or context.now >= wanted.given_up_at:
            self._done(slot, None)
        elif reachable:
            reachable.sort(key=lambda peer: (peer == context.leader.peer_id, peer < me))
            context.send(reachable[wanted.asked % len(reachable)], DetailsRequest(slot))
            wanted.asked = wanted.asked + 1
            wanted.due = context.now + ANSWER_HEARTBEATS * context.setup.heartbeat_s

    @on_message(DetailsAnswer)
    def answered(self, peer: str, message: DetailsAnswer) -> None:
        """Take a voter's details if they have the right digest, and otherwise ask the next voter."""
        wanted = self._wanted.get(message.slot)
        if wanted is None or peer in wanted.lacking or not self._context.view.has_vote(peer):
            return
        try:
            details = DetailsReader().read(message.packed)
        except DetailsError:
            details = None
        if details is not None and details.digest == wanted.digest:
            self._done(message.slot, details)
        else:
            wanted.lacking.add(peer)
            self._ask(message.slot)

    def _done(self, slot: int, details: Details | None) -> None:
        del self._wanted[slot]
        self._context.out.append(DetailsFetched(slot, details))
