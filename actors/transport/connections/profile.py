"""Network profiles: all timing of links.

A *link* is the pair of encrypted connections between two participants. A profile says how often links are pinged, when
a peer counts as lost, and how many connections stay open. There is one for each kind of network.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from actors.transport.streams.limits import MAX_STREAMS


@dataclass(frozen=True)
class LinkProfile:
    """Timing of links, in seconds."""

    name: str

    ping_s: float
    """Time between two pings over a link in use. Lower measures round trips sooner; higher sends less (about 150 bytes
    a ping)."""

    idle_ping_s: float
    """The same for links without other messages. It keeps routers from dropping them. At most a third of
    `silence_s`."""

    silence_s: float
    """A peer that sends nothing for this long is lost, even if its connections look intact (a stopped process, an
    unplugged cable). At least 5 * ping_s. Lower gives up busy peers; higher leaves work waiting for dead ones."""

    redial_s: float
    """A broken link must form again within this time, or its peer is lost. At least 3 round trips for TCP, TLS and
    hello. Lower turns a short network failure into a loss; higher delays repair after a crash."""

    connect_s: float
    """A member whose link does not form within this time is lost. Longer than the slowest start of a process."""

    handshake_s: float
    """Time limit for the TLS handshake, and again for the hello. Higher lets idle connections use slots for longer."""

    dial_s: float = 2.0
    """Time limit for a gossip connection; its messages are then dropped. Four round trips and a busy machine."""

    full_mesh: int = 32
    """Up to this many members, each two keep a link. With more, routers and relays hold more connections; with fewer,
    more messages wait for one."""

    standby_s: float = 120.0
    """In a larger mesh, a link without messages for this long closes its connections."""

    max_links: int = 64
    """Peers with a connection, gossip's included. Near this number, the links that were used longest ago close."""

    min_streams: int = 0
    """The parallel streams (further connections for tensors) that each direction of a link without a relay keeps even
    when it does not need them."""

    max_streams: int = MAX_STREAMS
    """The most streams that a link opens or accepts. With 0, all tensors pass one connection and the event loop."""


_LAN = LinkProfile(
    name="lan", ping_s=1.0, idle_ping_s=5.0, silence_s=15.0, redial_s=3.0, connect_s=60.0, handshake_s=10.0
)

PROFILES: dict[str, LinkProfile] = {
    "lan": _LAN,
    # One machine with more processes than cores: processes start late and answer late.
    "local": replace(_LAN, name="local"),
    # Home connections: round trips up to 300 ms, routers that fail for seconds, starts that wait for a download.
    "wan": replace(
        _LAN,
        name="wan",
        ping_s=2.0,
        idle_ping_s=8.0,
        silence_s=25.0,
        redial_s=8.0,
        connect_s=90.0,
        handshake_s=20.0,
        dial_s=5.0,
    ),
}
