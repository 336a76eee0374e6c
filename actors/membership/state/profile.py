"""Network profiles: all timing of the membership protocol.

A member that stops answering is declared dead by all others after about

    probe_interval_s / 2    until another member probes it (n members make n - 1 probes an interval)
    + probe_timeout_s       until that probe has failed, directly and through others
    + suspicion_s           until the suspicion ends, once enough members confirm it
    + a second              until the statement has spread

If its machine still answers and refuses connections, `refused_suspicion_s` replaces `suspicion_s`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace


@dataclass(frozen=True)
class MembershipProfile:
    """Timing of the membership protocol."""

    name: str

    probe_interval_s: float
    """Seconds between two probes of one member. Lower finds failures sooner; higher sends less (about 290 bytes a
    probe on the wire)."""

    ack_timeout_s: float
    """Seconds until other members are asked to ping (memberlist's ProbeTimeout). Above the 99th percentile of the round
    trip with a new TLS connection, which takes 4 round trips. Lower causes needless requests; higher delays every
    detection."""

    probe_timeout_s: float
    """Seconds until a probe without any answer has failed. At least twice `ack_timeout_s`."""

    suspicion_s: float
    """The shortest suspicion in seconds, with `confirmations` others. A process that pauses for less than
    `probe_timeout_s + suspicion_s` is not declared dead; a real failure takes as long to detect."""

    max_suspicion_factor: float
    """Without any confirmation a suspicion lasts `suspicion_s` times this. Higher protects members that are unreachable
    from one place only."""

    refused_suspicion_s: float
    """Seconds instead of `suspicion_s` if the suspect's machine refuses the connections of all reporters, so that only
    the process is gone. Must be longer than a restart of the listener."""

    confirmations: int = 3
    """Reporters after the first one that shorten a suspicion to its minimum."""

    indirect_probes: int = 3
    """Members that are asked to ping a member that does not answer."""

    gossip_s: float = 0.2
    """Seconds between gossip messages while broadcasts are queued."""

    fanout: int = 3
    """Members that each round of gossip goes to. All have a broadcast after about log(n) / log(1 + fanout) rounds."""

    retransmit_factor: int = 4
    """Each member sends a broadcast `retransmit_factor * log10(n + 1)` times, but at least `min_transmits` times. If
    all send it m times, a member misses it with probability exp(-m), and then finds the difference by the view hash.
    (memberlist rounds the logarithm up first: at 1,000 members a quarter more messages.)"""

    min_transmits: int = 8
    """One member in 2,000 misses a broadcast with this. A member that received a broadcast this many times stops
    sending it."""

    push_pull_s: float = 30.0
    """Seconds between push-pulls of one member, up to 32 members. Above that, see `push_pull_interval`."""

    rejoin_s: float = 3.0
    """Seconds between attempts to reach a dead member or an unused join address, up to 32 members. Above that they are
    rarer, so that the whole mesh makes at most `32 / rejoin_s` attempts per second."""

    diverged_s: float = 30.0
    """A view hash that stays different for this many seconds is reported to the user."""

    leave_s: float = 1.0
    """A member that leaves sends gossip for this many more seconds."""

    forget_s: float = 24 * 3600.0
    """Records of dead members, and of those that left, are dropped after this many seconds."""

    max_awareness: int = 8
    """Maximum of the local health score. Timeouts of a member that misses answers grow up to 1 + this times."""

    def max_transmits(self, members: int) -> int:
        """How often one member sends one broadcast."""
        return max(self.min_transmits, math.ceil(self.retransmit_factor * math.log10(members + 1)))

    def push_pull_interval(self, members: int) -> float:
        """Seconds between two push-pulls of one member (memberlist's scaling)."""
        if members <= 32:
            return self.push_pull_s
        return self.push_pull_s * (math.ceil(math.log2(members) - 5) + 1)

    def rejoin_interval(self, members: int) -> float:
        """Seconds between two attempts of one member to reach one outside the view."""
        return self.rejoin_s * max(1.0, members / 32)


_LAN = MembershipProfile(
    name="lan",
    probe_interval_s=0.5,
    ack_timeout_s=0.5,
    probe_timeout_s=1.0,
    suspicion_s=3.6,
    max_suspicion_factor=3.0,
    refused_suspicion_s=1.0,
)

MEMBERSHIP_PROFILES: dict[str, MembershipProfile] = {
    "lan": _LAN,
    # One machine with more processes than cores: a process may wait for seconds while others import or compute.
    "local": replace(
        _LAN,
        name="local",
        probe_interval_s=1.0,
        ack_timeout_s=1.0,
        probe_timeout_s=2.0,
        suspicion_s=10.0,
        refused_suspicion_s=1.5,
        diverged_s=60.0,
    ),
    # Home connections: round trips up to 300 ms, and lost packets that TCP repeats after another 300 ms.
    "wan": replace(
        _LAN,
        name="wan",
        probe_interval_s=2.0,
        ack_timeout_s=1.5,
        probe_timeout_s=4.0,
        suspicion_s=10.0,
        refused_suspicion_s=3.0,
        gossip_s=0.3,
        fanout=4,
        push_pull_s=60.0,
        rejoin_s=5.0,
        diverged_s=90.0,
        leave_s=2.0,
    ),
}
