"""Fetches the details of a commit, and provides them.

In a large run only the voters get the details. Whoever keeps the report asks them.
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
    """Whether this part handles an event."""
    return isinstance(getattr(event, "message", event), DetailsWanted | DetailsRequest | DetailsAnswer)


@dataclass
class _Wanted:
    """The details of one commit."""

    digest: bytes
    given_up_at: float
    lacking: set[str]
    """Voters that have said that they do not have them, or have sent others."""
    asked: int = 0
    due: float = 0.0


class DetailsTransfer(Part):
    """The part that transfers the details of commits.

    It has no timer, as it also works after the end of the run: `DetailsWanted` is repeated until it is answered.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._wanted: dict[int, _Wanted] = {}
        """Slot -> the details that are wanted of it."""
        self._allowance = Allowance(context)

    @on_message(DetailsRequest)
    def requested(self, peer: str, message: DetailsRequest) -> None:
        """A participant keeps the report."""
        packed = self._context.kept_details.of(message.slot)
        if self._allowance.take(peer, len(packed)):
            self._context.send(peer, DetailsAnswer(message.slot, packed))

    @on_event(DetailsWanted)
    def wanted(self, event: DetailsWanted) -> None:
        """Ask for what is new or overdue, and forget what is not wanted any more."""
        context = self._context
        until = context.now + PATIENCE * context.setup.min_timeout_s
        self._wanted = {slot: self._wanted.get(slot) or _Wanted(one, until, set()) for slot, one in event.commits}
        for slot, wanted in list(self._wanted.items()):
            if context.now >= wanted.due:
                self._ask(slot)

    def _ask(self, slot: int) -> None:
        """Participants begin with different voters, and ask the leader last."""
        context = self._context
        wanted = self._wanted[slot]
        me = self._context.me.peer_id
        voters = [one.peer_id for one in context.view.voting if one.peer_id not in {me, *wanted.lacking}]
        here = [peer for peer in voters if peer in context.peers.reachable]
        if not (here if context.finished or context.failed else voters) or context.now >= wanted.given_up_at:
            self._done(slot, None)
        elif here:
            here.sort(key=lambda peer: (peer == context.leader.peer_id, peer < me))
            context.send(here[wanted.asked % len(here)], DetailsRequest(slot))
            wanted.asked = wanted.asked + 1
            wanted.due = context.now + ANSWER_HEARTBEATS * context.setup.heartbeat_s

    @on_message(DetailsAnswer)
    def answered(self, peer: str, message: DetailsAnswer) -> None:
        """A voter sends details, or has none."""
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
