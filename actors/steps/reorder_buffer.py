"""Messages that arrive before the decision or the parameters that they are about."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from itertools import count

from actors.steps.core.shard_jobs import Payload

MAX_MESSAGES, MAX_BYTES = 4096, 512 << 20
"""Messages kept for one peer, and bytes of their tensors. Beyond that, the peer's oldest messages are dropped.

The transport stops reading a peer earlier: at 256 MiB, plus the message that it has begun."""


@dataclass
class _Share:
    """Messages of one peer."""

    kept: deque[tuple[int, object, Payload]] = field(default_factory=deque)
    """Each with its place in the order of all peers' messages."""
    nbytes: int = 0


class ReorderBuffer:
    """Keeps messages in their order of arrival."""

    def __init__(self) -> None:
        self._shares: dict[str, _Share] = {}
        self._places = count()

    def keep(self, peer: str, message: object, payload: Payload = ()) -> None:
        """Keep a message."""
        share = self._shares.setdefault(peer, _Share())
        share.kept.append((next(self._places), message, payload))
        share.nbytes += _size(payload)
        while len(share.kept) > MAX_MESSAGES or (share.nbytes > MAX_BYTES and len(share.kept) > 1):
            share.nbytes -= _size(share.kept.popleft()[2])

    def take(self) -> list[tuple[str, object, Payload]]:
        """Return and forget all messages. Some may be kept again, as they are still early."""
        taken = {
            place: (peer, message, payload)
            for peer, share in self._shares.items()
            for place, message, payload in share.kept
        }
        self._shares.clear()
        return [taken[place] for place in sorted(taken)]


def _size(payload: Payload) -> int:
    return sum(getattr(part, "nbytes", 0) for part in payload) if isinstance(payload, tuple) else 0
