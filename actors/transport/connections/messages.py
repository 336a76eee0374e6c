"""Messages between two transports, below those of the run.

A link's two *lanes*, control and bulk, each have a connection that begins with a `Hello`. Pings and acknowledgements
keep the link alive and free the sender's queue. The other messages arrange *relays*, which forward for peers behind
routers, and *streams*, which are parallel connections for large tensors.

Hello and Refusal never change their fields, so that two incompatible versions can report their versions.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from actors.transport.wire.schema import Lane, MessageRegistry

LINK_MESSAGES = MessageRegistry()


@dataclass(frozen=True)
class Hello:
    """The first frame of each side after the TLS handshake."""

    protocol: int
    software: str
    run_id: str
    lane: Lane
    name: str
    session: str
    """A random id of the session. It changes whenever the sender starts the link from zero, so that the peer notices a
    restart."""
    received: int
    """Messages of `peer_session` received over this lane. The peer continues after them."""
    peer_session: str
    """The last session of the receiver that the sender knows; empty for none."""


@dataclass(frozen=True)
class Refusal:
    """The last frame of a side that refuses the connection."""

    reason: str
    detail: str


@dataclass(frozen=True)
class Tunnelled:
    """Tells the dialler that it came through a `tessera relay`, which it cannot see itself. Precedes the hello."""


@dataclass(frozen=True)
class LinkPing:
    """Answered by a LinkPong over the control lane."""

    sent_at: float
    """Seconds of the sender's monotonic clock, for the sender only."""
    control: int
    """Messages received over the control lane in this session. The receiver may drop them from its outbox."""
    bulk: int
    """The same for the bulk lane."""
    unused: bool = False
    """The sender does not need the link. If the receiver does not either, it closes the connections."""


@dataclass(frozen=True)
class LinkPong:
    """Answers a LinkPing with the ping's time."""

    sent_at: float
    control: int
    bulk: int


@dataclass(frozen=True)
class LinkAck:
    """Acknowledges messages between pings."""

    control: int
    bulk: int


@dataclass(frozen=True)
class RelayCall:
    """Another participant, which cannot reach the receiver, calls it through the sender."""

    token: str
    """The token of the call, for the answer."""
    addresses: tuple[str, ...]
    """The addresses from which the caller has called: outside its router, and inside."""


@dataclass(frozen=True)
class RelayAnswer:
    """The receiver's call through the sender was answered."""

    token: str
    addresses: tuple[str, ...]
    """The addresses from which the other one has answered: outside its router, and inside."""


@dataclass(frozen=True)
class DialRequest:
    """The sender needs its link to the receiver, to which it cannot connect."""


@dataclass(frozen=True)
class RelayFull:
    """The sender has too many links. The receiver is to keep one to another relay instead."""


@dataclass(frozen=True)
class LinkGossip:
    """A message of the gossip protocol, to a participant that others cannot connect to."""

    data: bytes


@dataclass(frozen=True)
class Renewal:
    """The run's owner has extended the receiver's ticket."""

    certificate: bytes


@dataclass(frozen=True)
class Envelope:
    """An `Aside` for a member to which its sender has no link."""

    sender: str
    to: str
    number: int
    """Higher in each envelope of a sender."""
    content: bytes
    signature: bytes
    hops_left: int
    via: str = ""
    """The relay of the receiver to which this copy is on its way. Like `hops_left`, it is not signed."""


@dataclass(frozen=True)
class Observed:
    """What a participant sees of a gossip connection."""

    address: str
    """The address from which the connection comes."""
    time: float
    """Unix time at the participant."""


@dataclass(frozen=True)
class StreamOffer:
    """Follows the hello of the side that has accepted a bulk connection: the peer may add streams to it."""

    token: str
    """Names this connection, so that a stream which comes late is not taken for one of its successor."""


@dataclass(frozen=True)
class StreamsWanted:
    """The side that has made the offer asks the peer to open streams, over which it can send."""

    token: str
    count: int
    """The total, with those that are open."""


@dataclass(frozen=True)
class StreamHello:
    """The first frame of each side of a stream."""

    token: str
    sends: bool
    """Whether the tensors will come from the side that says this."""
    secret: bytes = field(repr=False)
    """Gives the keys of all that this side sends after its hello; see `streams.records`."""


@dataclass(frozen=True)
class LineHello:
    """Replaces the `StreamHello` on a connection that only measures the bandwidth."""

    run_id: str
    token: str
    """The same for all connections of one measurement."""
    sends: bool
    secret: bytes = field(repr=False)


@dataclass(frozen=True)
class Goodbye:
    """The sender closes the link."""


# Until its hello is accepted, a connection carries control frames, also for the bulk lane.
LINK_MESSAGES.message(kind="link.hello", lane=Lane.CONTROL)(Hello)
LINK_MESSAGES.message(kind="link.refusal", lane=Lane.CONTROL)(Refusal)
LINK_MESSAGES.message(kind="link.tunnelled", lane=Lane.CONTROL)(Tunnelled)
LINK_MESSAGES.message(kind="link.ping", lane=Lane.CONTROL)(LinkPing)
LINK_MESSAGES.message(kind="link.pong", lane=Lane.CONTROL)(LinkPong)
LINK_MESSAGES.message(kind="link.ack", lane=Lane.CONTROL)(LinkAck)
LINK_MESSAGES.message(kind="link.bye", lane=Lane.CONTROL)(Goodbye)
LINK_MESSAGES.message(kind="link.gossip", lane=Lane.CONTROL)(LinkGossip)
LINK_MESSAGES.message(kind="link.call", lane=Lane.CONTROL)(RelayCall)
LINK_MESSAGES.message(kind="link.answer", lane=Lane.CONTROL)(RelayAnswer)
LINK_MESSAGES.message(kind="link.envelope", lane=Lane.CONTROL)(Envelope)
LINK_MESSAGES.message(kind="link.renewal", lane=Lane.CONTROL)(Renewal)
LINK_MESSAGES.message(kind="link.dial", lane=Lane.CONTROL)(DialRequest)
LINK_MESSAGES.message(kind="link.full", lane=Lane.CONTROL)(RelayFull)
LINK_MESSAGES.message(kind="link.observed", lane=Lane.CONTROL)(Observed)
LINK_MESSAGES.message(kind="link.stream-offer", lane=Lane.BULK)(StreamOffer)
LINK_MESSAGES.message(kind="link.streams-wanted", lane=Lane.CONTROL)(StreamsWanted)
LINK_MESSAGES.message(kind="link.stream-hello", lane=Lane.CONTROL)(StreamHello)
LINK_MESSAGES.message(kind="link.line-hello", lane=Lane.CONTROL)(LineHello)

Aside = RelayCall | RelayAnswer | DialRequest | RelayFull | LinkGossip | Renewal
"""Messages that a link carries for other parts of the transport."""
