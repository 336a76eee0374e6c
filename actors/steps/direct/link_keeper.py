"""Forms a direct link to each participant that this one exchanges tensors with, and forms it again if it breaks.

The shards of a participant listen at an *endpoint*. Neighbours send each other their endpoints in `LinkStatus`, and
each side then lets its shards connect and test the link. A link is formed for each direction separately: a participant
*reads* a peer if it can pull from it. Other parts ask `state` and `is_read_by` before they use a link.

For A to read B:

    B sends LinkStatus(its endpoint) ─> A's shards connect and test: OpenLink, LinkOpened ─> A sends LinkStatus(reads)
        ─> B knows that it `is_read_by` A, and sends handles in place of tensors
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from actors.run_events.participant import DirectLinkFailed, DirectLinksFormed
from actors.steps.direct.messages import LinkStatus
from actors.steps.shared.effects import CloseLink, OpenLink
from actors.steps.shared.endpoints import MAX_PEERS, Endpoint
from actors.steps.shared.events import LinkOpened, TransferFailure
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_event, on_message, on_timer
from actors.steps.shared.step_state import StepContext

MAX_RETRY_HEARTBEATS = 256
"""A link that cannot form is tried again after a heartbeat, and then after twice as many each time, up to this many."""
NOTICE_HEARTBEATS = 0.5
"""A broken link is reported after this time. Mostly its peer has died, and the leader plans without it by then."""


class LinkState(Enum):
    """Whether this participant's shards can pull from a peer."""

    FORMING = auto()
    """Not known yet: the link is being tested, or one side has no shards so far."""
    READY = auto()
    UNUSABLE = auto()
    """The transport has to carry the tensors."""


@dataclass
class _Link:
    endpoint: Endpoint | None = None
    problem: str = ""
    """Why the link cannot form."""
    is_ready: bool = False
    is_opening: bool = False
    is_read: bool = False
    """Whether the peer can pull from here."""
    failures: int = 0
    """How often it has failed to form in a row."""
    broken_in: int | None = None
    """The `step_id` in which a transfer has failed. The rest of that step avoids the link, so that it can finish."""


class LinkKeeper(Part):
    """Exchanges `LinkStatus` with the cluster's participants of the same and the adjacent stages.

    A participant that has come with a ticket is outside the cluster, and never learns an endpoint or its secret.
    The hook `links_changed` follows whenever a link has got another state.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._links: dict[str, _Link] = {}
        self._reported: set[str] = set()
        """What the user was told: "PEER fails" for each peer with a problem, and "" once any link has formed."""

    # What other parts ask

    def state(self, peer: str) -> LinkState:
        """Return whether the shards can pull from a peer in this step."""
        link = self._links.get(peer)
        if link is None or link.problem or link.broken_in == self._context.step_id:
            return LinkState.UNUSABLE
        return LinkState.READY if link.is_ready else LinkState.FORMING

    def is_read_by(self, peer: str) -> bool:
        """Whether a peer can pull from the shards."""
        link = self._links.get(peer)
        return link is not None and link.is_read

    def ranks_of(self, peer: str) -> int:
        """Return how many ranks a peer has; 1 if that is not known."""
        link = self._links.get(peer)
        return 1 if link is None or link.endpoint is None else len(link.endpoint.addresses)

    def is_in_cluster(self, peer: str) -> bool:
        """Whether a participant belongs to this cluster, that is, has not come with a ticket."""
        context = self._context
        return peer not in context.peers.tickets and peer not in context.decision.tickets.values()

    def owner_of(self, endpoint: int) -> str:
        """Return the peer whose endpoint has this id, if the shards can pull from it; else an empty string."""
        for peer, link in self._links.items():
            if link.endpoint is not None and link.endpoint.id == endpoint and link.is_ready:
                return peer
        return ""

    def failed(self, failure: TransferFailure) -> None:
        """If a failed transfer has broken its link, avoid the link for the rest of the step, and form it again."""
        if (link := self._links.get(failure.peer)) is not None and link.is_ready:
            link.is_ready = False
            link.broken_in = self._context.step_id
            self._open(failure.peer, link)
            self._tell(failure.peer)
            self._context.everyone.links_changed()

    # Who is linked

    def _neighbours(self) -> list[str]:
        """Return the reachable peers in the cluster that serve this stage or an adjacent one."""
        context = self._context
        me = context.me
        if me.stage < 0:
            return []
        stages = {member.peer_id: member.stage for member in context.view.members}
        stages |= {peer: served[-1] for peer, served in context.decision.assignments.items()}
        near = (peer for peer, stage in stages.items() if abs(stage - me.stage) <= 1 and peer != me.peer_id)
        return sorted(peer for peer in near if peer in context.peers.reachable and self.is_in_cluster(peer))

    def _review(self) -> None:
        """Begin a link to each new neighbour, and end those to all others."""
        neighbours = self._neighbours()
        if len(neighbours) > MAX_PEERS:
            self._report("", f"it would need more than {MAX_PEERS}")
            neighbours = []
        if self._links.keys() == set(neighbours):
            return
        for peer in sorted(self._links.keys() - set(neighbours)):
            self._close(peer, self._links.pop(peer))
            if peer in self._context.peers.reachable:
                self._context.send(peer, LinkStatus(None, "", 0, reads=False, is_read=False))
        for peer in neighbours:
            if peer not in self._links:
                self._links[peer] = _Link()
                self._tell(peer)
        self._context.everyone.links_changed()

    def _close(self, peer: str, link: _Link) -> None:
        self._context.timeouts.cancel(("link", peer))
        if link.endpoint is not None:
            self._context.out.append(CloseLink(peer))

    def peer_up(self, peer: str) -> None:
        """Send the status again to a peer that may have missed it, and link to it if it is a new neighbour."""
        if peer in self._links:
            self._tell(peer)
        self._review()

    def peer_lost(self, peer: str) -> None:
        """Close a lost peer's link to abort its transfers. If it is frozen, they would wait for their deadlines."""
        self._review()

    def decided(self, change: DecisionChange) -> None:
        """Follow the assignments, and use the links again that the last step has avoided."""
        self._review()
        for peer, link in self._links.items():
            is_over = link.broken_in not in (None, self._context.step_id)
            if is_over:
                link.broken_in = None
            if is_over or not (link.is_ready and link.is_read):
                self._tell(peer)

    def shards_built(self) -> None:
        """Pull from the neighbours, and let them pull from here."""
        self._review()
        self._shards_changed()

    def shards_lost(self) -> None:
        """Mark all links as down, since they have gone with the shards, and tell the neighbours."""
        self._shards_changed()

    def _shards_changed(self) -> None:
        for peer, link in self._links.items():
            self._context.timeouts.cancel(("link", peer))
            link.is_ready = False
            link.is_opening = False
            link.is_read = False
            self._open(peer, link)
            self._tell(peer)

    # Forming

    @property
    def _own(self) -> Endpoint | None:
        held = self._context.held
        return held.endpoint if held.built else None

    def _tell(self, peer: str) -> None:
        """Send a peer this participant's endpoint, and what is known here about both directions of their link."""
        link = self._links[peer]
        known = 0 if link.endpoint is None else link.endpoint.id
        reads = self.state(peer) is LinkState.READY
        problem = self._context.held.why_no_endpoint
        self._context.send(peer, LinkStatus(self._own, problem, known, reads, link.is_read))

    @on_message(LinkStatus)
    def status(self, peer: str, message: LinkStatus) -> None:
        """Form the link to a new endpoint. A peer that is no neighbour yet is asked when it becomes one."""
        if (link := self._links.get(peer)) is None:
            self._context.ignore("the links of a participant that is no neighbour")
            return
        is_new = message.endpoint != link.endpoint
        if is_new:
            self._close(peer, link)
            link = self._links[peer] = _Link(message.endpoint)
            self._open(peer, link)
        link.problem = message.problem or link.problem
        own = self._own
        is_known = message.known == (0 if own is None else own.id)
        link.is_read = is_known and message.reads
        # Answer if the peer is wrong about this endpoint or about being read, or is new while there is no endpoint.
        if not is_known or (own is None and is_new) or message.is_read != (self.state(peer) is LinkState.READY):
            self._tell(peer)
        self._context.everyone.links_changed()

    def _open(self, peer: str, link: _Link) -> None:
        """Let the shards connect to a peer's endpoint, if both sides have one on the same kind of device."""
        own = self._own
        if problem := self._context.held.why_no_endpoint:
            self._report("", problem)
        if not link.failures:  # a link that has failed to form stays unusable until a retry succeeds
            link.problem = problem
        if own is None or link.endpoint is None or link.is_opening:
            return
        if own.device != link.endpoint.device:
            link.problem = f"one computes on {own.device}, and the other on {link.endpoint.device}"
            self._report(peer, link.problem)
            return
        link.is_opening = True
        self._context.out.append(OpenLink(peer, link.endpoint))

    @on_event(LinkOpened)
    def opened(self, event: LinkOpened) -> None:
        """Record the result of the shards' test of a link, which has its own deadline. Retry a failure with backoff."""
        context = self._context
        link = self._links.get(event.peer)
        if link is None or link.endpoint is None or link.endpoint.id != event.endpoint or not link.is_opening:
            return
        link.is_opening = False
        link.is_ready = event.failure is None
        if event.failure is None:
            link.problem = ""
            link.failures = 0
            self._report(event.peer, "")
            self._tell(event.peer)
        else:
            link.problem = event.failure.reason
            heartbeats = min(2**link.failures, MAX_RETRY_HEARTBEATS)
            link.failures += 1
            context.timeouts.after(context.now, ("link", event.peer), heartbeats * context.setup.heartbeat_s, "")
        context.everyone.links_changed()

    @on_timer("link")
    def retry(self, timer: str, peer: str, text: str) -> None:
        """Report the failure and try again. The peer is still there, so its death was not the cause."""
        link = self._links[peer]
        self._report(peer, link.problem)
        self._open(peer, link)

    def _report(self, peer: str, problem: str) -> None:
        """Tell the user of the first link, and of the first problem with each peer."""
        context = self._context
        about = f"{peer} fails" if problem else ""
        if about in self._reported:
            return
        self._reported.add(about)
        if problem:
            context.notify(DirectLinkFailed(context.me.name, context.name(peer) if peer else "", problem))
        else:
            context.notify(DirectLinksFormed(context.me.name))

    def peer_forgotten(self, peer: str) -> None:
        """Forget that a problem with this peer was reported."""
        self._reported.discard(f"{peer} fails")
