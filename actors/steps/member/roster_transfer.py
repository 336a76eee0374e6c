"""Fetches an unknown roster from peers, page by page, and provides rosters to others.

A *roster* is the part of a decision with the members and their assignments. In a large run, messages name it only by
its hash, perhaps with the change from the previous one. Newcomers and members that have been away for long cannot apply
that change. `ThinMessages` then calls `fetch`, and the message waits here until its roster has arrived.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain

from actors.steps.consensus.decision import NO_ROSTER, Decision
from actors.steps.consensus.roster import MAX_ROSTER_BYTES, Roster, RosterError
from actors.steps.member.allowance import Allowance
from actors.steps.recovery.download import PAGE_BYTES, Download, page
from actors.steps.recovery.transfer_messages import ChunkPage, ChunkRequest, TransferKind
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_chunks, on_message
from actors.steps.shared.step_state import StepContext

PAGE_HEARTBEATS = 2
"""After this many heartbeats without a page, the next peer is asked."""

# Rosters that are fetched at once, and peers whose message waits for one. Others are asked again later.
MAX_FETCHES = 4
MAX_WAITING = 64

MAX_SILENT = 8
"""A fetch is given up when this many times `PAGE_HEARTBEATS` have passed without a page."""


@dataclass
class _Fetch:
    """One roster on its way."""

    download: Download
    waiting: dict[str, object] = field(default_factory=dict)
    """Peer -> its newest message that needs the roster."""


class RosterTransfer(Part):
    """Knows the rosters of this participant's decisions, and fetches others.

    It has no timer. Peers repeat a decision to a participant that lacks it, and each repeat calls `fetch`, which
    retries the requests that are overdue.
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
        """Keep the previous decision, whose roster others may still have, and drop stale fetches."""
        self._before = change.before
        self._fetched.clear()
        self._give_up_silent()

    # What is here

    def _decisions(self) -> Iterator[Decision]:
        proofs = self._context.proofs
        yield self._context.decision
        yield from filter(None, [self._before])
        yield from (proven.decision for kept in (proofs.recent, proofs.view_changes) for proven in reversed(kept))

    def known(self, digest: bytes) -> Roster | None:
        """Return a roster by its digest, if it is here."""
        decisions = chain(self._decisions(), filter(None, [self.proposed]))
        rosters = chain((decision.roster for decision in decisions), self._fetched)
        return next((roster for roster in rosters if roster.digest == digest), None)

    def before(self, slot: int) -> Roster | None:
        """Return the roster of the newest decision before a slot that is here."""
        earlier = [decision for decision in self._decisions() if 0 <= decision.slot < slot]
        return max(earlier, key=lambda decision: decision.slot).roster if earlier else None

    @on_chunks(ChunkRequest, TransferKind.ROSTER)
    def requested(self, peer: str, message: ChunkRequest) -> None:
        """Send a page of a roster to a participant that lacks it, within its allowance."""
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
        """Return one other member to ask first if the sender is the leader, whom many members may be asking at once."""
        context = self._context
        me = self._context.me.peer_id
        if sender != context.leader.peer_id:
            return []
        others = [member.peer_id for member in context.view.members if member.peer_id in context.peers.reachable]
        others = [peer for peer in others if peer not in (me, sender)]
        return [next((peer for peer in others if peer > me), others[0])] if others else []

    def _give_up_silent(self) -> None:
        """Give up the fetches that have been overdue for long, since no peer's messages keep them going."""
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
        """Store a page, or note that its sender has none. Then check the complete roster, or ask for more."""
        for key in [key for key in self._fetches if key[0] == message.name]:
            download = self._fetches[key].download
            download.take(self._context.now, peer, message.chunk, message.data)
            if download.complete:
                self._take(key)
            else:
                self._ask(key)

    def _take(self, key: tuple[bytes, int]) -> None:
        """Release the waiting messages if a downloaded roster has the right digest, and otherwise download it again."""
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
