"""The paths of one participant's envelopes, and other paths when those fail.

An envelope that is not confirmed in time is sent again through the next forwarders of each range, and last directly. A
member stays with a detour that has worked, and the voters answer it on that path. A member that hears nothing from the
voters finds out in the same way whether its forwarders are the cause.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from actors.steps.large_mesh.envelopes import Envelopes
from actors.steps.large_mesh.messages import Relayed, Serial
from actors.steps.large_mesh.tree import Tree, tag_of
from actors.steps.shared.effects import Send
from actors.steps.shared.step_state import StepContext

OVERDUE_HEARTBEATS = 3
"""A path has failed if nothing comes back for this long. A leader confirms envelopes within two."""
DIRECT = 4
"""The attempt that takes no forwarder. A dead leader is replaced before, so it does not get a link from everybody."""
DETOUR_HEARTBEATS = 100
"""Then the usual path is tried again. With fewer, a forwarder that withholds costs more time; with more, links."""
MAX_UNCONFIRMED = 1024


@dataclass
class _Unconfirmed:
    to: str
    serial: Serial
    contents: Sequence[bytes]
    attempt: int
    sent_at: float = 0.0
    hops: Sequence[bytes] = ()
    in_silence: bool = False
    """Whether nothing came down the tree when it was last sent."""


@dataclass(frozen=True)
class _Detour:
    attempt: int = 0
    until: float = -math.inf
    in_silence: bool = False
    """It ends when something comes down the tree again: the leader itself may have been silent."""


class Paths:
    """Sends `Relayed` envelopes until they are confirmed."""

    def __init__(self, context: StepContext, envelopes: Envelopes, started_at: float) -> None:
        self._context = context
        self._envelopes = envelopes
        self._tree = Tree(context.view, context.setup.fanout)
        self._unconfirmed: dict[int, _Unconfirmed] = {}
        self._detour = _Detour()
        self._knowing: set[str] = set()
        """Voters that were sent something on the present detour."""
        self._back: dict[str, tuple[tuple[bytes, ...], float]] = {}
        """Participant on a detour -> the forwarders on the way to it, and until when."""
        self._newest: dict[str, tuple[Serial, int]] = {}
        """Author -> serial and attempt of its newest envelope."""
        self._tree_heard_at = started_at

    @property
    def tree(self) -> Tree:
        """Of the present view."""
        view = self._context.view
        known = self._tree.view
        if view is not known and (view.members is not known.members or view.voting != known.voting):
            self._tree = Tree(view, self._context.setup.fanout)
        return self._tree

    @property
    def overdue_s(self) -> float:
        """Seconds after which a path has failed."""
        return OVERDUE_HEARTBEATS * self._context.setup.heartbeat_s

    # Sending

    def send(self, to: str, contents: Sequence[bytes], *, repeats: bool, attempt: int = 0) -> list[Send]:
        """Return an envelope on its way. `attempt`: the first that is made, unless there is a later detour."""
        own = self._detour.attempt if self._context.now < self._detour.until else 0
        one = _Unconfirmed(to, self._envelopes.serial(), contents, max(attempt, own))
        if repeats:
            self._unconfirmed[one.serial[2]] = one
            if len(self._unconfirmed) > MAX_UNCONFIRMED:
                del self._unconfirmed[next(iter(self._unconfirmed))]
                self._context.ignore("an envelope that was never confirmed")
        return self._sent(one, repeats=repeats)

    def _sent(self, one: _Unconfirmed, *, repeats: bool = True) -> list[Send]:
        context = self._context
        one.hops, is_usual = self._hops(one.to, one.attempt)
        one.sent_at = context.now
        one.in_silence = context.now - self._tree_heard_at > self.overdue_s * 5 / 6
        detour = not is_usual and context.me.peer_id not in self.tree.voters
        if detour:
            self._knowing.add(one.to)
        head = (context.me.peer_id, one.serial, context.decision.slot)
        path = (*one.hops, tag_of(one.to))
        unsigned = Relayed(*head, path, tuple(one.contents), repeats, one.attempt, detour)
        envelope = self._envelopes.signed(unsigned, one.to)
        return [Send(first, envelope)] if (first := self.peer_of(envelope.path[0])) else []

    def _hops(self, to: str, attempt: int) -> tuple[Sequence[bytes], bool]:
        """Return the forwarders on the way to a participant, and whether they are those that all others expect."""
        me = self._context.me.peer_id
        peers = self._context.peers
        if attempt == 0 and self.is_on_detour(to):
            return self._back[to][0], False
        if attempt >= DIRECT:
            return (), False
        path = self.tree.path(me, to, peers.reachable.__contains__, attempt)
        is_usual = attempt == 0 and path == self.tree.path(me, to, lambda peer: peer not in peers.gone)
        return [tag_of(hop) for hop in path[:-1]], is_usual

    def peer_of(self, tag: bytes) -> str:
        """Return the reachable participant that a tag stands for; empty for none."""
        reachable = self._context.peers.reachable
        if member := self.tree.member(tag):
            return member if member in reachable else ""
        return min((peer for peer in reachable - self._context.view.peers if tag_of(peer) == tag), default="")

    @property
    def has_unconfirmed(self) -> bool:
        """Whether any envelope may have to be repeated."""
        return bool(self._unconfirmed)

    def is_waiting_for(self, peer: str) -> bool:
        """Whether an envelope for a peer is not confirmed yet."""
        return any(one.to == peer for one in self._unconfirmed.values())

    def overdue(self) -> list[Send]:
        """Return envelopes that were not confirmed in time, each on its next path."""
        sends = []
        latest = self._context.now - self.overdue_s
        for number, one in list(self._unconfirmed.items()):
            if one.sent_at > latest:
                continue
            if one.attempt >= DIRECT:
                del self._unconfirmed[number]
                self._context.ignore("an envelope that was never confirmed")
            else:
                one.attempt += 1
                sends += self._sent(one)
        return sends

    def without(self, peer: str) -> list[Send]:
        """A peer is lost. Return the envelopes that it may have lost, on other paths."""
        tag = tag_of(peer)
        self._back = {to: back for to, back in self._back.items() if to != peer and tag not in back[0]}
        self._unconfirmed = {number: one for number, one in self._unconfirmed.items() if one.to != peer}
        return [send for one in self._unconfirmed.values() if tag in one.hops for send in self._sent(one)]

    # Detours

    def confirmed(self, peer: str, numbers: Iterable[int]) -> None:
        """Envelopes have arrived at a peer."""
        context = self._context
        voters = self.tree.voters
        for number in numbers:
            if (one := self._unconfirmed.get(number)) is None or one.to != peer:
                continue
            del self._unconfirmed[number]
            is_new = one.attempt != self._detour.attempt or context.now >= self._detour.until
            if one.attempt and is_new and peer in voters and context.me.peer_id not in voters:
                until = context.now + DETOUR_HEARTBEATS * context.setup.heartbeat_s
                self._detour = _Detour(one.attempt, until, one.in_silence)
                self._knowing = {peer}

    def tree_heard(self) -> None:
        """Something has come down the tree."""
        self._tree_heard_at = self._context.now
        if self._detour.in_silence:
            self._detour = _Detour()

    def hides_detour_from(self, voter: str) -> bool:
        """Whether this member is on a detour, and a voter has not been told."""
        return self._context.now < self._detour.until and voter not in self._knowing

    def came(self, envelope: Relayed) -> None:
        """Note on which path an author wants its answers. A forwarder cannot change that by a replay."""
        context = self._context
        stamp = (envelope.serial, envelope.attempt)
        if envelope.author in self._newest and stamp <= self._newest[envelope.author]:
            return
        self._newest[envelope.author] = stamp
        if envelope.detour:
            until = context.now + DETOUR_HEARTBEATS * context.setup.heartbeat_s
            self._back[envelope.author] = envelope.path[-2::-1], until
        else:
            self._back.pop(envelope.author, None)

    def forget(self, peer: str) -> None:
        """Drop what is kept about a peer that has gone."""
        self._newest.pop(peer, None)

    def is_on_detour(self, peer: str) -> bool:
        """Whether a peer has asked for answers on another path."""
        return peer in self._back and self._context.now < self._back[peer][1]

    def members_on_detours(self) -> list[str]:
        """Return the members that the tree may not reach."""
        return [peer for peer in self._back if self.is_on_detour(peer) and peer in self._context.view.peers]
