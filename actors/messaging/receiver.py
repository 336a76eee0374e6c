"""Routes the transport's callbacks to the parts of a participant.

The transport calls `Receiver` for everything that comes from the network. Messages go to the protocols, changes of
links to `PeerLinks`, and gossip to `GossipDriver`. `TensorAdmission` checks tensors twice: their shapes before memory
is allocated, and their values once they have arrived.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from actors.messaging.gossip_driver import GossipDriver
from actors.messaging.peer_links import PeerLinks
from actors.messaging.tensor_admission import TensorAdmission
from actors.run_events.base import RunEvent
from actors.run_events.participant import MessageRefused, PeerSlowed
from actors.steps.shared import events
from actors.transport.connections.peer_usage import WORK_PER_S
from actors.transport.wire.values import Array, TensorSpec

# Refusals that are reported for each reason, and for each peer or address; further ones are only counted. With more,
# whatever connects to this port can fill the report, or hide what others do.
MAX_REFUSALS = 100
MAX_REFUSALS_OF_ONE = 10


class GossipReceiver:
    """Passes `GossipEvents` to the membership protocol, which is created after the transport.

    The transport listens before the `GossipDriver` exists. Events before `connect` are dropped; peers repeat what
    matters.
    """

    def __init__(self) -> None:
        self._driver: GossipDriver | None = None
        self._on_refused: Callable[[str, str], None] | None = None

    def connect(self, driver: GossipDriver, on_refused: Callable[[str, str], None] | None = None) -> None:
        """Pass on all further events.

        Args:
            driver: receives them.
            on_refused: called with (peer, host:port) when a peer's address refuses connections.
        """
        self._driver = driver
        self._on_refused = on_refused

    def on_gossip(self, peer_id: str, data: bytes) -> None:
        """Pass on a member's message."""
        if self._driver is not None:
            self._driver.on_gossip(peer_id, data)

    def on_gossip_broken(self, peer_id: str) -> None:
        """Pass on that a gossip link broke unexpectedly."""
        if self._driver is not None:
            self._driver.on_gossip_broken(peer_id)

    def on_gossip_unreachable(self, peer_id: str, address: str, refused: bool) -> None:
        """Pass on that a gossip link did not form. A refused connection is also reported to `on_refused`."""
        if self._on_refused is not None and refused and peer_id:
            self._on_refused(peer_id, address.removeprefix("tcp:"))
        if self._driver is not None:
            self._driver.on_gossip_unreachable(peer_id, address, refused)


@dataclass(frozen=True)
class Destinations:
    """The parts to which `Receiver` passes calls, once its participant has joined the mesh."""

    gossip: GossipDriver
    peers: PeerLinks
    admission: TensorAdmission
    step_id: Callable[[], int]
    """Returns the protocol's step, 0 before the run has begun."""
    tell: Callable[[events.Event], None]
    """Takes events for the protocol."""


class Receiver:
    """Implements `TransportEvents`; its `gossip` implements `GossipEvents`.

    A transport listens before its participant joins the mesh. Until `connect` there are no peers, and every tensor is
    refused.

    Args:
        report: called with events for the user.
    """

    def __init__(self, report: Callable[[RunEvent], None]) -> None:
        self._report = report
        self._refusals: Counter[str] = Counter()
        """Reported refusals by reason."""
        self._refused: Counter[str] = Counter()
        """Reported refusals by peer or address."""
        self.gossip = GossipReceiver()
        self._to: Destinations | None = None

    def connect(self, to: Destinations) -> None:
        """Pass on all further calls."""
        self._to = to
        self.gossip.connect(to.gossip, to.peers.on_dial_refused)

    def on_message(self, peer_id: str, message: object, tensors: tuple[Array, ...]) -> None:
        """Pass a peer's message to the protocol, unless its tensors have impossible values."""
        if self._to is None:
            return
        if wrong := self._to.admission.wrong_values(message, tensors):
            name = self._to.gossip.name_of(peer_id)
            self.on_refused("impossible-values", f"{type(message).__name__} from {name}: {wrong}", peer_id)
            return
        self._to.tell(events.Received(peer_id, message, tensors))

    def on_peer_up(self, peer_id: str) -> None:
        """The link to a peer is up."""
        if self._to is not None:
            self._to.peers.up(peer_id)

    def on_peer_down(self, peer_id: str, reason: str) -> None:
        """The link to a peer is lost."""
        if self._to is not None:
            self._to.peers.down(peer_id, reason)

    def admit(self, peer_id: str, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Return why these tensors are not expected, or None."""
        if self._to is None:
            return "this participant has not joined the mesh yet"
        return self._to.admission.check(peer_id, message, specs, self._to.step_id())

    def on_slowed(self, peer_id: str) -> None:
        """Report a peer that sends too many messages."""
        name = self._to.gossip.name_of(peer_id) if self._to is not None else peer_id[:8]
        self._report(PeerSlowed(name, round(WORK_PER_S)))

    def on_refused(self, reason: str, detail: str, source: str) -> None:
        """Report a refused message or connection."""
        if self._refusals[reason] < MAX_REFUSALS and self._refused[source] < MAX_REFUSALS_OF_ONE:
            self._refusals[reason] += 1
            self._refused[source] += 1
            self._report(MessageRefused(reason, detail))
