"""Probing (SWIM): each member in turn is pinged directly, then through others.

Ping -> no Ack within `ack_timeout_s` -> PingRequest to `indirect_probes` members
     -> no Ack within `probe_timeout_s` -> the probe has failed: FailureDetector.suspect

`Membership` calls `due` with its timers, and passes on the answers. A *helper* is a member that pings the target on the
prober's behalf. It forwards the Ack, or sends a Nack, which shows the prober that its own links work.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from actors.membership.state.context import MembershipContext
from actors.membership.state.messages import Ack, Nack, Ping, PingRequest
from actors.membership.state.statements import Evidence

MAX_RELAYS = 1024
"""Probes under way for other members; further requests are ignored."""
_NACK_SHARE = 0.8
"""Share of the time for an indirect probe after which a helper answers with a Nack (Lifeguard)."""


@dataclass(slots=True)
class Probe:
    """A probe of this member's own."""

    target: str
    sent_at: float
    relay_at: float
    """When others are asked to ping; infinite once they were."""
    fail_at: float
    hinted: bool
    """Whether a broken link or another part of the participant has also suggested that the target failed."""
    refused: bool = False
    """The target's machine refused a connection."""
    helpers: tuple[str, ...] = ()
    nacks: set[str] = field(default_factory=set)
    """Helpers that got no answer either."""


@dataclass(slots=True)
class Relay:
    """A ping that another member asked for."""

    requester: str
    seq: int
    """The sequence number of the requester's probe, for the answer."""
    target: str
    nack_at: float


class Prober:
    """This member's probes, and pings on behalf of others.

    Args:
        context: shared state.
        on_success: called with a member that answered.
        on_failure: called with a member that did not answer, the evidence, and whether there was a hint.
    """

    def __init__(
        self,
        context: MembershipContext,
        on_success: Callable[[str], None],
        on_failure: Callable[[str, Evidence, bool], None],
    ) -> None:
        self._context = context
        self._on_success = on_success
        self._on_failure = on_failure
        self._seq = 0
        self._order: list[str] = []
        """Targets of this round, in random order."""
        self._position = 0
        self._probes: dict[int, Probe] = {}
        self._relays: dict[int, Relay] = {}
        self._next_at = context.now + context.rng.uniform(0, context.profile.probe_interval_s)
        self.last_ack_at = -math.inf
        """When a probe was answered last."""
        self.round_trips: dict[str, float] = {}
        """Smoothed seconds by member."""

    # Timers

    def deadline(self) -> float:
        """When `due` has to be called."""
        due = self._next_at
        for probe in self._probes.values():
            due = min(due, probe.fail_at if probe.helpers or probe.relay_at == math.inf else probe.relay_at)
        if self._relays:
            due = min(due, next(iter(self._relays.values())).nack_at)
        return due

    def extend_after_stall(self, seconds: float) -> None:
        """Postpone all timeouts after this process did not run for a while, since answers may wait unread."""
        for probe in self._probes.values():
            probe.relay_at += seconds
            probe.fail_at += seconds
        for relay in self._relays.values():
            relay.nack_at += seconds

    def due(self) -> None:
        """Ask others to ping, fail probes, answer requests, and begin the next probe."""
        now = self._context.now
        for seq, probe in list(self._probes.items()):
            if now >= probe.fail_at:
                self._fail(seq)
            elif now >= probe.relay_at:
                self._ask_others(seq, probe)
        while self._relays:
            number, relay = next(iter(self._relays.items()))
            if now < relay.nack_at:
                break
            del self._relays[number]
            self._context.send(relay.requester, Nack(relay.seq, refused=False))
        if now >= self._next_at:
            interval = self._context.profile.probe_interval_s
            self._next_at = max(self._next_at + interval * self._context.rng.uniform(0.9, 1.1), now)
            target = self._next_target()
            if target is not None:
                self.start(target)

    # This member's probes

    def start(self, target: str, *, hinted: bool = False) -> bool:
        """Probe a member at once. Returns False if a probe of it is under way."""
        for probe in self._probes.values():
            if probe.target == target:
                probe.hinted |= hinted
                return False
        now = self._context.now
        profile = self._context.profile
        factor = self._context.awareness.timeout_factor
        relay_at = now + profile.ack_timeout_s * factor
        fail_at = now + profile.probe_timeout_s * factor
        seq = self._next_seq()
        self._probes[seq] = Probe(target, now, relay_at, fail_at, hinted)
        self.ping(target, seq)
        return True

    def ping(self, target: str, seq: int = 0) -> None:
        """Send a ping. The answer to number 0 belongs to no probe, but is still a sign of life."""
        self._context.send(target, Ping(seq, self._context.table.view_hash, self._context.updates_for(target)))

    def on_ack(self, peer: str, seq: int) -> None:
        """End the probe that an Ack answers, directly or through a helper, or forward the Ack to its requester."""
        relay = self._relays.get(seq)
        if relay is not None and relay.target == peer:
            del self._relays[seq]
            self._context.send(relay.requester, Ack(relay.seq, self._context.table.view_hash))
            return
        probe = self._probes.get(seq)
        if probe is None or (peer != probe.target and peer not in probe.helpers):
            return
        del self._probes[seq]
        self._context.awareness.improve()
        self.last_ack_at = self._context.now
        if peer == probe.target:
            sample = self._context.now - probe.sent_at
            before = self.round_trips.get(peer)
            self.round_trips[peer] = sample if before is None else before + (sample - before) / 8  # as TCP smooths
        self._on_success(probe.target)

    def on_nack(self, peer: str, seq: int) -> None:
        """Note that a helper got no answer either. A refused probe fails as soon as all helpers have said so."""
        probe = self._probes.get(seq)
        if probe is None or peer not in probe.helpers:
            return
        probe.nacks.add(peer)
        if probe.refused and len(probe.nacks) == len(probe.helpers):
            self._fail(seq)

    def on_unreachable(self, peer: str, refused: bool) -> None:
        """Stop waiting for a peer to which no connection formed: send Nacks to requesters, and ask helpers now."""
        for number, relay in list(self._relays.items()):
            if relay.target == peer:
                del self._relays[number]
                self._context.send(relay.requester, Nack(relay.seq, refused))
        for seq, probe in list(self._probes.items()):
            if probe.target == peer:
                probe.refused |= refused
                if not probe.helpers:
                    self._ask_others(seq, probe)

    def remove(self, target: str) -> None:
        """Stop probing a member that is dead or has left."""
        for seq in [seq for seq, probe in self._probes.items() if probe.target == target]:
            del self._probes[seq]
        self.round_trips.pop(target, None)

    def _ask_others(self, seq: int, probe: Probe) -> None:
        context = self._context
        probe.relay_at = math.inf
        probe.helpers = tuple(context.random_members(context.profile.indirect_probes, but=probe.target))
        for helper in probe.helpers:
            context.send(helper, PingRequest(seq, probe.target))
        if not probe.refused:
            self.ping(probe.target, seq)  # a second direct ping, in case only the first was lost
        elif not probe.helpers:
            self._fail(seq)

    def _fail(self, seq: int) -> None:
        """End a probe as failed. Helpers that did not even send a Nack suggest a fault here, and lower local health."""
        probe = self._probes.pop(seq)
        missing = len(probe.helpers) - len(probe.nacks)
        if missing and not probe.refused:
            self._context.awareness.worsen(missing)
        evidence = Evidence.REFUSED if probe.refused else Evidence.SILENT
        self._on_failure(probe.target, evidence, probe.hinted)

    # Pings for others

    def on_request(self, requester: str, request: PingRequest) -> None:
        """Another member asks whether the target answers this one."""
        context = self._context
        profile = self._context.profile
        if request.target == context.local_id:
            context.send(requester, Ack(request.seq, context.table.view_hash))
        elif request.target not in context.table.records:
            context.send(requester, Nack(request.seq, refused=False))
        elif len(self._relays) < MAX_RELAYS:
            nack_at = context.now + _NACK_SHARE * (profile.probe_timeout_s - profile.ack_timeout_s)
            seq = self._next_seq()
            self._relays[seq] = Relay(requester, request.seq, request.target, nack_at)
            self.ping(request.target, seq)

    # Order

    def add(self, peer: str) -> None:
        """Put a member that joined at a random place of this round."""
        if self._order:
            self._order.insert(self._context.rng.randint(0, len(self._order)), peer)

    def _next_target(self) -> str | None:
        """Return the next member to probe, skipping departed ones. Each round has a random order of its own."""
        context = self._context
        for _ in range(2):  # the rest of this round, then a new round
            while self._position < len(self._order):
                self._position += 1
                peer = self._order[self._position - 1]
                if context.table.is_live(peer):
                    return peer
            self._order = context.table.live[:]
            context.rng.shuffle(self._order)
            self._position = 0
        return None

    def _next_seq(self) -> int:
        self._seq += 1
        return self._seq
