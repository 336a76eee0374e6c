"""Limits the memory and work that a peer can cause, by pausing its connection or refusing its messages.

Each `Connection` has one `Intake`, and calls it for every message. The amounts are kept in the peer's *account*
(`peer_usage.py`), and *work* is counted in messages.

While a peer's earlier tensors take too much memory, it is not read, so the next ones wait at the sender. A peer that
sends too many messages is read more slowly. Control messages cannot wait, because decisions free memory: they
are refused while the earlier ones take too much.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from actors.transport.connections.messages import Goodbye, LinkAck, LinkPing, LinkPong
from actors.transport.connections.peer_usage import DECODED_SIZE, PeerUsage
from actors.transport.wire.frame import new_payload
from actors.transport.wire.schema import Lane, MessageRegistry, TrafficClass
from actors.transport.wire.values import Array

MAX_FULL_S = 60.0
"""After this time without room, tensors are refused instead of waiting: what frees the memory may wait behind them.
Longer than the shards take for one microbatch."""
CONNECTION_WORK = 50.0
"""What a connection costs, in messages: a TLS handshake, and maybe an error that ends it."""


class PausableReader(Protocol):
    """A connection that can stop reading."""

    def pause(self, why: str, paused: bool) -> None:
        """Stop reading for a reason, or end that. The connection is read while there is no reason."""


class Intake:
    """The limits of one connection.

    Args:
        usage: the account of the peer, which all its connections share.
        registry: the kinds of messages.
        reader: the connection.
        new_activation: returns this many bytes for the tensors that pass between stages.
    """

    def __init__(
        self,
        usage: PeerUsage,
        registry: MessageRegistry,
        reader: PausableReader,
        new_activation: Callable[[int], Array] = new_payload,
    ) -> None:
        self._new_activation = new_activation
        self._is_activation = False
        """Whether the message under way has tensors that pass between stages."""
        self._usage = usage
        self._registry = registry
        self._reader = reader
        self._loop = asyncio.get_running_loop()
        self._work = CONNECTION_WORK
        """The work that is not counted yet."""
        self._requested = False
        """This participant has asked for the message under way, so it does not wait for room."""
        self._waits = self._refuses = False
        """Without room for tensors, the connection first `_waits`, and after `MAX_FULL_S` it `_refuses` them."""
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def refusal(self, message: object) -> str | None:
        """Return why the tensors of a message are refused, None if they are not. Called before `allocate`."""
        self._work += 1
        kind = self._registry.kind_of(message)
        self._requested = kind.background
        self._is_activation = kind.traffic is TrafficClass.BOUNDARY
        kept = self._usage.kept[Lane.BULK]
        if self._refuses and not self._requested and kept.full:
            return f"earlier messages of this peer still take {kept.used >> 20} MiB here"
        return None

    def allocate(self, nbytes: int) -> Array:
        """Return an array for a message's tensors, and charge it to the peer unless this participant asked for it."""
        payload = self._new_activation(nbytes) if self._is_activation else new_payload(nbytes)
        if not self._requested:
            self._usage.kept[Lane.BULK].add(payload, nbytes)
        return payload

    def take(self, message: object, header_bytes: int) -> str | None:
        """Count a decoded message; return why it is refused, None if it is not."""
        self._work += 1
        if isinstance(message, LinkPing | LinkPong | LinkAck | Goodbye):
            return None
        lane = self._registry.kind_of(message).lane
        kept = self._usage.kept[lane]
        if lane is Lane.CONTROL and kept.full:
            return f"earlier messages of this peer still take {kept.used >> 20} MiB here"
        kept.add(message, DECODED_SIZE * header_bytes)
        return None

    def after_reading(self) -> None:
        """Count the work for the messages that were read, and pause the connection if it is too much."""
        work = self._work
        self._work = 0.0
        pause = self._usage.spend(work, self._loop.time()) if work else 0.0
        if pause:
            self._reader.pause("work", True)
            self._after(pause, "work", self._reader.pause, "work", False)

    def check_room(self) -> None:
        """Pause a connection with tensors if there is no room for more. Called between two messages."""
        if self._usage.kept[Lane.BULK].full and not self._waits:
            self._waits = True
            self._reader.pause("memory", True)
            self._usage.kept[Lane.BULK].call_when_free(self._on_room)
            self._after(MAX_FULL_S, "memory", self._refuse)

    def close(self) -> None:
        """Cancel the timers and the wait for room, because the connection is closed."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self._usage.kept[Lane.BULK].forget(self._on_room)

    def _refuse(self) -> None:
        """Read again but refuse tensors, because there was no room for too long."""
        self._refuses = True
        self._reader.pause("memory", False)

    def _on_room(self) -> None:
        self._waits = self._refuses = False
        self._timers.pop("memory").cancel()
        self._reader.pause("memory", False)

    def _after(self, seconds: float, why: str, call: Callable[..., None], *arguments: object) -> None:
        if (earlier := self._timers.get(why)) is not None:
            earlier.cancel()
        self._timers[why] = self._loop.call_later(seconds, call, *arguments)
