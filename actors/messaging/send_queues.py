"""Three send queues for each peer, against head-of-line blocking: control messages, tensors and state transfers.

The protocols send without waiting, but a link accepts only so many bytes at a time. So `PeerLinks.send` puts each
message here, and one task for each queue hands it to the transport. A message's *payload* is its tensors, or a
reference to them that is resolved only when the message is sent.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import StaleRowsError
from actors.messaging.registry import BACKGROUND
from actors.steps.shared.shard_jobs import ChunkOf, Payload, TokensOf
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.errors import LinkError, WireError
from actors.transport.wire.values import Array
from checkpoint.states.shared_state import LiveState
from sharding.codecs.formats import Direction, boundary_bytes_per_token
from sharding.codecs.preparation import used_codecs

log = logging.getLogger("tessera.peers")
MAX_SEND_S = 120.0
"""A message that the link does not accept for this long is dropped. With less, slow links lose messages; with more, a
stuck link blocks its queue for longer. Background messages wait until the link is lost."""
MAX_QUEUED = 8192
"""Messages in one queue; further ones are dropped, as on a lost link. Fewer lose messages on a slow link; more take
memory."""
MAX_QUEUED_BYTES = 1 << 30
"""The most bytes of tensors in one queue. A single message always fits."""
SLOWEST_BYTES_PER_S = 1 << 16
"""The send timeout is long enough for one activation to pass at this rate."""


@dataclass(frozen=True)
class SendLimits:
    """The limits beyond which a message is dropped and reported.

    They leave room for all that the protocol has under way.
    """

    queued_bytes: int = MAX_QUEUED_BYTES
    send_s: float = MAX_SEND_S

    @classmethod
    def of(cls, activation_bytes: int, microbatches: int) -> SendLimits:
        """Return the limits for a step whose activations may all wait for one peer, each sent twice."""
        queued = max(MAX_QUEUED_BYTES, 2 * microbatches * activation_bytes)
        return cls(queued, max(MAX_SEND_S, activation_bytes / SLOWEST_BYTES_PER_S))


def send_limits(spec: ParticipantSpec) -> SendLimits:
    """Return the limits for the activations of a run."""
    train = spec.train
    codecs = used_codecs(spec.codec, spec.model, spec.train, spec.layout.stages)
    sizes = [boundary_bytes_per_token(codec, spec.model, direction) for codec in codecs for direction in Direction]
    activation_bytes = math.ceil(train.microbatch_size * train.seq_len * max(sizes, default=0))
    return SendLimits.of(
        activation_bytes, train.num_microbatches + spec.codec_steps.most_validations(train.validation_microbatches)
    )


class Priority(enum.Enum):
    """The queue of a message. The queues of a peer do not wait for each other."""

    CONTROL = 0
    BULK = 1
    BACKGROUND = 2

    @classmethod
    def of(cls, message: object, payload: Payload) -> Priority:
        """Return the queue for a message with these tensors."""
        if isinstance(message, BACKGROUND):
            return cls.BACKGROUND
        return cls.BULK if isinstance(payload, TokensOf | ChunkOf) or len(payload) > 0 else cls.CONTROL


class SendQueue:
    """Messages with their tensors, for one peer and one priority."""

    def __init__(self, max_bytes: int | None = None) -> None:
        self._max_bytes = max_bytes or MAX_QUEUED_BYTES
        self._waiting: asyncio.Queue[tuple[object, Payload, int] | None] = asyncio.Queue()
        self.nbytes = 0
        """Bytes of the tensors that wait."""

    def __len__(self) -> int:
        return self._waiting.qsize()

    def put(self, message: object, payload: Payload) -> str | None:
        """Queue a message; return why it is dropped instead, None if it is not."""
        nbytes = sum(array.nbytes for array in payload) if isinstance(payload, tuple) else 0
        if self._waiting.qsize() >= MAX_QUEUED:
            return f"{MAX_QUEUED} messages wait for it: the link is too slow"
        if self.nbytes and self.nbytes + nbytes > self._max_bytes:
            return f"{self.nbytes >> 20} MiB of tensors wait for it: the link is too slow"
        self.nbytes += nbytes
        self._waiting.put_nowait((message, payload, nbytes))
        return None

    async def get(self) -> tuple[object, Payload] | None:
        """Wait for the next message; None when the queue is closed."""
        waiting = await self._waiting.get()
        if waiting is None:
            return None
        message, payload, nbytes = waiting
        self.nbytes -= nbytes
        return message, payload

    def close(self) -> None:
        """Drop all messages, and end the task that sends them."""
        while not self._waiting.empty():
            self._waiting.get_nowait()
        self._waiting.put_nowait(None)


class Sender(Protocol):
    """The part of a transport that sends."""

    async def send(self, peer_id: str, message: object, tensors: tuple[Array, ...], *, deadline: Deadline) -> int:
        """Queue a message on the link."""


class SendQueues:
    """Queues in front of the links, each with a task that sends.

    Args:
        transport: has the links.
        resolve: returns the tensors of a payload.
        spawn: runs a task until the participant closes.
        failed: called with (peer, reason) when a message was not sent.
        dropped: called with (peer, reason), too, unless the cause is a lost link.
        limits: of each queue; None for those of small activations.
    """

    def __init__(
        self,
        transport: Sender,
        resolve: Callable[[Payload], tuple[Array, ...]],
        spawn: Callable[[Any], None],
        failed: Callable[[str, str], None],
        dropped: Callable[[str, str], None] = lambda peer, reason: None,
        limits: SendLimits | None = None,
    ) -> None:
        self._dropped = dropped
        self._limits = limits or SendLimits(MAX_QUEUED_BYTES, MAX_SEND_S)
        self._transport = transport
        self._resolve = resolve
        self._spawn = spawn
        self._failed = failed
        self._queues: dict[tuple[str, Priority], SendQueue] = {}

    def put(self, to: str, message: object, payload: Payload) -> None:
        """Queue a message."""
        priority = Priority.of(message, payload)
        # Read a shard's live memory now: the next update may overwrite it while the message waits.
        if isinstance(payload, ChunkOf) and isinstance(payload.source, LiveState):
            payload = self._resolve(payload)
        queue = self._queues.get((to, priority))
        if queue is None:
            queue = self._queues[to, priority] = SendQueue(self._limits.queued_bytes)
            self._spawn(self._drain(to, priority, queue))
        if (reason := queue.put(message, payload)) is not None:
            self._failed(to, reason)
            self._dropped(to, reason)

    def drop(self, peer: str) -> None:
        """Drop the messages for a lost peer: they are out of date when it comes back."""
        for priority in Priority:
            queue = self._queues.pop((peer, priority), None)
            if queue is not None:
                queue.close()

    async def _drain(self, to: str, priority: Priority, queue: SendQueue) -> None:
        while (waiting := await queue.get()) is not None:
            await self._send(to, priority, *waiting)
            del waiting  # a chunk is a view that would keep the whole averaged vector alive until the next message

    async def _send(self, to: str, priority: Priority, message: object, payload: Payload) -> None:
        # no deadline in the background: a busy link is slow, and a dropped chunk costs a timeout and a new request
        deadline = Deadline.never() if priority is Priority.BACKGROUND else Deadline.after(self._limits.send_s)
        try:
            await self._transport.send(to, message, await self._tensors(payload), deadline=deadline)
        except StaleRowsError:  # its receiver would ignore it
            log.debug("%s is not sent, since its step is over", type(message).__name__)
        except (LinkError, OSError) as error:
            self._failed(to, str(error))
            if deadline.expired:
                self._dropped(to, f"the link took none for {self._limits.send_s:.0f} s: it is too slow")
        except WireError as error:  # it does not fit its schema, but must not end the run
            log.error("%s cannot be sent: %s", type(message).__name__, error)
            self._dropped(to, f"{type(message).__name__} cannot be sent: {error}")

    async def _tensors(self, payload: Payload) -> tuple[Array, ...]:
        """Return the tensors of a payload. Chunks are read from the disk in a thread."""
        if isinstance(payload, ChunkOf):
            return await asyncio.to_thread(self._resolve, payload)
        return self._resolve(payload)
