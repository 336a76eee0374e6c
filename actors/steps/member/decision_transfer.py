"""Decisions travel as small heads. These parts make them whole, and fetch the rosters and details that heads name.

A decision is whole before any other part sees it. So no part acts on one whose members and assignments it lacks.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import chain

from actors.steps.consensus.decision import NO_ROSTER, Decision, RosterUnknownError, restored, roster_for, thinned
from actors.steps.consensus.details import Details, DetailsError, DetailsReader
from actors.steps.consensus.messages import Accept, Decided, DecisionRequest, DetailsAnswer, DetailsRequest, Promise
from actors.steps.consensus.proof import MAX_RECENT, MAX_VIEW_CHANGES, ProvenDecision
from actors.steps.consensus.roster import MAX_ROSTER_BYTES, Roster, RosterError
from actors.steps.consensus.schema import MAX_BYTES
from actors.steps.recovery.chunk_fetch import PAGE_BYTES, Download, page
from actors.steps.recovery.transfer_messages import ChunkPage, ChunkRequest, TransferKind
from actors.steps.shared.effects import DetailsFetched, Effect, Send
from actors.steps.shared.events import DetailsWanted, Event
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_chunks, on_event, on_message
from actors.steps.shared.step_state import StepContext

CHANGE_BYTES = MAX_BYTES // 2
"""The most bytes of all changes of rosters in one message. Where one does not fit, the receiver fetches the roster."""
Carrier = Accept | Decided | Promise
CARRIERS = frozenset((Accept, Decided, Promise))
"""Messages with decisions."""


class ThinMessages:
    """Converts messages at the edge of the protocol.

    Args:
        context: shared state.
        rosters: has them, or fetches them.
    """

    def __init__(self, context: StepContext, rosters: RosterTransfer) -> None:
        self._context = context
        self.rosters = rosters

    # Sending

    def thin(self, effects: list[Effect]) -> None:
        """Replace the decisions in the messages that are to be sent."""
        whole = thin = None
        for place, effect in enumerate(effects):
            if type(effect) is Send and type(effect.message) in CARRIERS:
                if effect.message is not whole:
                    whole, thin = effect.message, self._thinned(effect.message)  # type: ignore[arg-type]
                if thin is not whole:
                    effects[place] = Send(effect.to, thin)

    def _thinned(self, message: Carrier) -> Carrier:
        few = self._context.setup.few
        decisions = _decisions(message)
        if isinstance(message, Accept):
            self.rosters.proposed = message.decision
        if all(one.travels_whole(few) for one in decisions):
            return message
        heads = []
        room = CHANGE_BYTES
        base = self.rosters.before(decisions[0].slot)
        for one in decisions:
            change = one.roster.change_from(base) if base is not None and base.digest != one.roster.digest else None
            if change is not None and (room := room - change.weight) < 0:
                change = None
            details = not isinstance(message, Decided) or len(one.members) <= few
            heads.append(one if one.travels_whole(few) else thinned(one, change, details=details))
            base = one.roster
        return _with_decisions(message, heads)

    # Receiving

    def whole(self, peer: str, message: Carrier) -> Carrier | None:
        """Return a message with whole decisions; None if it is of no use, or waits for a roster."""
        context = self._context
        heads = _decisions(message)
        if any(one.thin is not None for one in heads):
            found = self._restored(peer, message, heads)
            if found is None:
                return None
            message = found
        else:
            for one in heads[-1:]:
                one.follow(context.decision)
        if not isinstance(message, Decided) and not all(one.has_details for one in _decisions(message)):
            context.ignore("a proposal without its details")
            return None
        if isinstance(message, Accept):
            self.rosters.proposed = message.decision
        return message

    def _restored(self, peer: str, message: Carrier, heads: list[Decision]) -> Carrier | None:
        context = self._context
        known = self._context.decision
        if isinstance(message, Decided) and message.decision.slot <= known.slot:  # it only says how far its sender is
            return context.decided if message.decision.slot == known.slot else None
        try:
            return _with_decisions(message, self._follow(heads, signed=isinstance(message, Decided)))
        except RosterUnknownError as lacking:
            if isinstance(message, Decided) and message.earlier is None:
                context.send(peer, DecisionRequest(known.slot))  # the answer has the changes that were missed
            else:
                self.rosters.fetch(peer, message, lacking.digest, lacking.nbytes)
        except ValueError:
            context.ignore("a decision whose parts do not fit its head")
        return None

    def _follow(self, heads: list[Decision], *, signed: bool) -> list[Decision]:
        """Return the decisions of one message, of which each may change the roster of the one before."""
        if len(heads) > MAX_VIEW_CHANGES + MAX_RECENT + 1:
            raise ValueError("more decisions than anyone keeps")
        found: list[Decision] = []
        reader = DetailsReader()
        proposed = self.rosters.proposed

        def known(digest: bytes) -> Roster | None:
            return found[-1].roster if found and found[-1].roster.digest == digest else self.rosters.known(digest)

        for head in heads:
            if head.thin is None:
                found.append(head)
            elif proposed is not None and proposed.slot == head.slot and proposed.digest == head.digest:
                found.append(proposed)
            else:
                found.append(restored(head, roster_for(head, known), reader, check=not signed))
        return found


def _decisions(message: Carrier) -> list[Decision]:
    """Return the decisions in a message, the newest last."""
    if isinstance(message, Promise):
        return [message.accepted.decision] if message.accepted is not None else []
    earlier = message.earlier or () if isinstance(message, Decided) else ()
    return [*(one.decision for one in earlier), message.decision]


def _with_decisions(message: Carrier, decisions: list[Decision]) -> Carrier:
    if isinstance(message, Promise):
        assert message.accepted is not None
        return replace(message, accepted=replace(message.accepted, decision=decisions[-1]))
    if isinstance(message, Decided) and message.earlier:
        pairs = zip(decisions, message.earlier, strict=False)
        earlier = tuple(ProvenDecision(decision, one.proof) for decision, one in pairs)
        return replace(message, decision=decisions[-1], earlier=earlier)
    return replace(message, decision=decisions[-1])


# Fetching a roster that no change leads to, in pages, and providing it. Newcomers need that, and members that have
# been away for long.


PAGE_HEARTBEATS = 2
"""After this many heartbeats without a page, the next peer is asked."""

# Rosters that are fetched at once, and peers whose message waits for one. Others are asked again later.
MAX_FETCHES = 4
MAX_WAITING = 64

MAX_SILENT = 8
"""A fetch is given up when this many of those times have passed without a page."""


@dataclass
class _Fetch:
    """One roster on its way."""

    download: Download
    waiting: dict[str, object] = field(default_factory=dict)
    """Peer -> its newest message that needs the roster."""


class RosterTransfer(Part):
    """Knows the rosters of this participant's decisions, and fetches others.

    It has no timer: a participant that lacks a decision is told again, and then it looks at what is overdue.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self.released: list[tuple[str, object]] = []
        """Messages whose roster has arrived, with their senders. The dispatcher takes them."""
        self.proposed: Decision | None = None
        """The newest proposal that was sent or received."""
        self._before: Decision | None = None
        self._fetches: dict[tuple[bytes, int], _Fetch] = {}
        self._fetched: deque[Roster] = deque(maxlen=MAX_FETCHES)
        self._provided: deque[tuple[bytes, bytes]] = deque(maxlen=2)
        """Digest and bytes of the last rosters that were asked for. They outlast their decisions."""
        self._allowance = Allowance(context)

    def decided(self, change: DecisionChange) -> None:
        """Others may still have the roster of the decision before."""
        self._before = change.before
        self._fetched.clear()
        self._give_up_silent()

    # What is here

    def _decisions(self) -> Iterator[Decision]:
        proofs = self._context.proofs
        yield self._context.decision
        yield from filter(None, [self._before])
        yield from (one.decision for kept in (proofs.recent, proofs.view_changes) for one in reversed(kept))

    def known(self, digest: bytes) -> Roster | None:
        """Return a roster by its digest, if it is here."""
        decisions = chain(self._decisions(), filter(None, [self.proposed]))
        rosters = chain((one.roster for one in decisions), self._fetched)
        return next((one for one in rosters if one.digest == digest), None)

    def before(self, slot: int) -> Roster | None:
        """Return the roster of the newest decision before a slot that is here."""
        earlier = [one for one in self._decisions() if 0 <= one.slot < slot]
        return max(earlier, key=lambda one: one.slot).roster if earlier else None

    @on_chunks(ChunkRequest, TransferKind.ROSTER)
    def requested(self, peer: str, message: ChunkRequest) -> None:
        """A participant lacks a roster."""
        if not self._allowance.take(peer, PAGE_BYTES):
            return
        data = next((data for digest, data in self._provided if digest == message.name), b"")
        if not data and (roster := self.known(message.name)) is not None:
            data = roster.data()
            self._provided.append((message.name, data))
        self._context.send(peer, page(message, data))

    # Fetching

    def fetch(self, peer: str, message: object, digest: bytes, nbytes: int) -> None:
        """Keep a peer's message until a roster of this length is here."""
        context = self._context
        key = (digest, nbytes)
        for other, fetch in list(self._fetches.items()):  # so one peer keeps one fetch going at most
            if other != key and fetch.waiting.pop(peer, None) is not None and not fetch.waiting:
                del self._fetches[other]
        self._give_up_silent()
        is_new = key not in self._fetches
        if not 0 < nbytes <= MAX_ROSTER_BYTES or (is_new and len(self._fetches) >= MAX_FETCHES):
            context.ignore("a decision whose roster cannot be fetched now")
            return
        download = Download(TransferKind.ROSTER, digest, nbytes, PAGE_HEARTBEATS * context.setup.heartbeat_s)
        fetch = self._fetches.setdefault(key, _Fetch(download))
        if peer in fetch.waiting or len(fetch.waiting) < MAX_WAITING:
            fetch.waiting[peer] = message
            fetch.download.offered([*(self._helpers(peer) if is_new else ()), peer])
        self._ask(key)

    def _helpers(self, sender: str) -> list[str]:
        """Return whom to ask before the sender. That spares a leader whose message many cannot use."""
        context = self._context
        me = self._context.me.peer_id
        if sender != context.leader.peer_id:
            return []
        others = [one.peer_id for one in context.view.members if one.peer_id in context.peers.reachable]
        others = [peer for peer in others if peer not in (me, sender)]
        return [next((peer for peer in others if peer > me), others[0])] if others else []

    def _give_up_silent(self) -> None:
        """A fetch that nobody's messages keep going ends, too."""
        context = self._context
        late = context.now - MAX_SILENT * PAGE_HEARTBEATS * context.setup.heartbeat_s
        for key in [key for key, fetch in self._fetches.items() if fetch.download.due < late]:
            self._give_up(key)

    def _give_up(self, key: tuple[bytes, int]) -> None:
        del self._fetches[key]
        self._context.ignore("a decision whose roster nobody has provided")

    def _ask(self, key: tuple[bytes, int]) -> None:
        download = self._fetches[key].download
        for peer, request in download.requests(self._context.now):
            self._context.send(peer, request)
        if not download.providers:
            self._give_up(key)

    @on_message(ChunkPage)
    def page(self, peer: str, message: ChunkPage) -> None:
        """A page has arrived, or its sender has none."""
        for key in [key for key in self._fetches if key[0] == message.name]:
            download = self._fetches[key].download
            download.take(self._context.now, peer, message.chunk, message.data)
            (self._take if download.complete else self._ask)(key)

    def _take(self, key: tuple[bytes, int]) -> None:
        fetch = self._fetches[key]
        try:
            roster = NO_ROSTER.read(fetch.download.data())
        except RosterError:
            roster = NO_ROSTER
        if roster.digest == key[0]:
            self._fetched.append(roster)
            self.released += self._fetches.pop(key).waiting.items()
            return
        self._context.ignore("a roster that is not the one that its decision names")
        fetch.download = fetch.download.again()
        self._ask(key)


# In a large run only voters get the details of a commit. Whoever keeps the report asks them.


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


# Bounds what small requests can make a participant send.


BYTES = 4 << 20
"""The bytes of answers to one peer within one heartbeat after which its further requests are ignored."""


class Allowance:
    """Counts the bytes of answers. A peer that has had too many gets none, and asks again later."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._since = -math.inf
        self._sent: Counter[str] = Counter()

    def take(self, peer: str, nbytes: int) -> bool:
        """Return whether an answer may be sent."""
        context = self._context
        if context.now >= self._since + context.setup.heartbeat_s:
            self._since = context.now
            self._sent = Counter()
        if self._sent[peer] >= BYTES:
            context.ignore("a request of a peer that has asked for too much")
            return False
        self._sent[peer] += nbytes
        return True
