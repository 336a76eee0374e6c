"""Signed messages that other members pass on. These can read, drop or delay one, but neither change nor repeat it."""

from __future__ import annotations

import bisect
import time
from collections.abc import Container
from dataclasses import replace

import msgpack

from actors.transport.connections.messages import LINK_MESSAGES, Aside, Envelope
from actors.transport.connections.peer_usage import WorkRate
from actors.transport.overlay.routes import MAX_HOPS
from actors.transport.security.identity import Identity, is_signed
from actors.transport.wire.errors import WireError

MAX_CONTENT = 65 << 10
WINDOW = 64
"""Later messages of a sender that may overtake one."""
WORK, BYTES_PER_WORK = 10.0, 50
"""What an envelope costs its sender, in units of `WorkRate`. With less, its flood makes others slow its relay down."""


class Envelopes:
    """Makes and checks envelopes.

    Args:
        identity: of this participant.
        run_id: of the run.
    """

    def __init__(self, identity: Identity, run_id: str) -> None:
        self._identity, self._run_id = identity, run_id
        self._number = 0
        self._opened: dict[str, list[int]] = {}
        """Sender -> the highest numbers that have arrived, in order."""
        self._work: dict[str, WorkRate] = {}

    def seal(self, to: str, message: Aside) -> Envelope:
        """Return a message of this participant in an envelope."""
        self._number = max(self._number + 1, time.time_ns() // 1000)  # higher than those of an earlier process
        unsigned = Envelope(self._identity.peer_id, to, self._number, LINK_MESSAGES.encode(message), b"", MAX_HOPS)
        return replace(unsigned, signature=self._identity.sign(self._signed(unsigned)))

    def check(self, envelope: Envelope) -> None:
        """Raise WireError unless its sender has made it."""
        if len(envelope.content) > MAX_CONTENT or not 0 <= envelope.hops_left < MAX_HOPS:
            raise WireError("bad-envelope", "it is too long, or its way is")
        if not is_signed(envelope.sender, self._signed(envelope), envelope.signature):
            raise WireError("bad-envelope", f"{envelope.sender[:8]} has not signed it")

    def admits(self, envelope: Envelope, now: float) -> bool:
        """Whether a checked envelope is new here, and its sender has not sent too many. Counts it."""
        numbers = self._opened.setdefault(envelope.sender, [])
        if envelope.number in numbers or (len(numbers) == WINDOW and envelope.number < numbers[0]):
            return False
        bisect.insort(numbers, envelope.number)
        del numbers[:-WINDOW]
        work = self._work.setdefault(envelope.sender, WorkRate())
        if work.spend(0.0, now):
            return False
        work.spend(WORK + len(envelope.content) / BYTES_PER_WORK, now)
        return True

    def keep_only(self, members: Container[str]) -> None:
        """Forget senders that are not members. A sender can then rejoin after its clock was set back."""
        for sender in [sender for sender in self._opened if sender not in members]:
            del self._opened[sender], self._work[sender]

    def _signed(self, envelope: Envelope) -> bytes:
        fields: bytes = msgpack.packb([self._run_id, envelope.to, envelope.number, envelope.content])
        return b"tessera/envelope/1\n" + fields
