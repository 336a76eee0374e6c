"""The messages of one lane that wait to be sent, or may have to be sent again.

A *lane* is one of a link's two ordered channels, and a *frame* is an encoded message. The link calls `put`, and the
lane takes bytes with `next_piece` whenever its socket has room. *Background* messages, such as state transfers, give
way to all others, the *ordinary* ones. *Unsequenced* ones, such as pings, bypass the queue.

When a connection breaks, messages in the kernel's buffers may be lost. So a message is kept until the peer has
acknowledged it; after a break, sending continues with the first message that the peer's hello does not count.
Messages have no numbers on the wire: both sides count them.

Background messages get their place in this order only when sending them starts. That happens while no ordinary message
waits here, or in other outboxes as far as `may_begin` says. From then on they are like any other message.

`put` waits while its budget is used up. Background messages have their own budget, so neither class blocks the other.

    acknowledged and dropped | `_unacked`: started | `_unacked`: waiting      `_background`: no place in the order yet
    <------ `_base` -------->|<----- `_next` ----->|

With `_base` = 5 and `_next` = 3, eight messages have started. `resume(6)` drops one more, and starts again with the
seventh.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence

from actors.transport.wire.deadline import Deadline
from actors.transport.wire.errors import WireError
from actors.transport.wire.frame import Frame
from actors.transport.wire.schema import MessageKind

MAX_UNSEQUENCED = 256


class OutboxFull(Exception):  # noqa: N818  (a state, not a fault)
    """The deadline passed before there was room."""


class OutboxDropped(Exception):  # noqa: N818
    """The peer was lost while the message waited for room."""


class ByteBudget:
    """Admits frames up to a limit of bytes, in the order in which their senders came.

    A frame that is larger than the limit is admitted when the budget is unused.

    Args:
        limit: maximum bytes of frames that are admitted and not yet released.
        admit: called with each frame when it is admitted.
    """

    def __init__(self, limit: int, admit: Callable[[Frame], None]) -> None:
        self.limit = limit
        self.used = 0
        """Bytes admitted and not yet released."""
        self._admit = admit
        self._waiters: deque[tuple[asyncio.Future[None], Frame]] = deque()

    @property
    def has_waiters(self) -> bool:
        """Whether a sender waits for room."""
        return bool(self._waiters)

    async def acquire(self, frame: Frame, deadline: Deadline) -> None:
        """Wait until a frame is admitted. Raises OutboxFull after the deadline, OutboxDropped if `drop` comes first."""
        if not self._waiters and self._fits(frame):
            self._grant(frame)
            return
        admitted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiter = (admitted, frame)
        self._waiters.append(waiter)
        try:
            async with asyncio.timeout(deadline.timeout):
                await admitted
        except TimeoutError:
            raise OutboxFull from None
        finally:
            if waiter in self._waiters:
                self._waiters.remove(waiter)
                self.admit_waiting()

    def release(self, frame: Frame) -> None:
        """Return the bytes of an admitted frame. `admit_waiting` then admits other frames."""
        self.used -= frame.nbytes
        assert self.used >= 0, "a frame was released that had not been admitted"

    def admit_waiting(self) -> None:
        """Admit waiting frames in order while they fit."""
        while self._waiters:
            admitted, frame = self._waiters[0]
            if admitted.done():
                self._waiters.popleft()
                continue
            if not self._fits(frame):
                return
            self._waiters.popleft()
            self._grant(frame)
            admitted.set_result(None)

    def drop(self) -> None:
        """Release everything; waiting senders get OutboxDropped."""
        for admitted, _ in self._waiters:
            if not admitted.done():
                admitted.set_exception(OutboxDropped())
        self._waiters.clear()
        self.used = 0

    def _fits(self, frame: Frame) -> bool:
        return self.used == 0 or self.used + frame.nbytes <= self.limit

    def _grant(self, frame: Frame) -> None:
        self.used += frame.nbytes
        self._admit(frame)


class Outbox:
    """Two bounded queues, and one order of sending.

    Args:
        limit: maximum bytes of ordinary messages, those sent but not acknowledged included.
        background_limit: the same for background messages.
        may_begin: asked before a background message starts; it starts if the answer is yes.
        begin: called when a frame starts. It returns the buffers that `next_piece` hands out, and sends the others.
    """

    def __init__(
        self,
        limit: int,
        background_limit: int,
        may_begin: Callable[[], bool] = lambda: True,
        begin: Callable[[Frame], Sequence[memoryview]] = lambda frame: frame.buffers,
    ) -> None:
        self.acked_bytes = 0
        """Bytes of all messages that were ever acknowledged."""
        self._begin = begin
        self._base = 0
        """Messages that the peer acknowledged."""
        self._unacked: deque[Frame] = deque()
        """Started messages without acknowledgement, in the order of sending; then ordinary messages that wait."""
        self._next = 0
        """Index in `_unacked` of the next message to start."""
        self._ever_started = 0
        """Messages that were started over any connection, counted like `_base`."""
        self._ordinary_waiting = 0
        """Ordinary messages in `_unacked` that have not started."""
        self._background: deque[Frame] = deque()
        """Background messages that have not started."""
        self._unsequenced: deque[Frame] = deque()
        self._current: deque[memoryview] = deque()
        """The rest of the frame that started last."""
        self._current_is_ordinary = False
        self._may_begin = may_begin
        self._ordinary_budget = ByteBudget(limit, self._admit)
        self._background_budget = ByteBudget(background_limit, self._background.append)

    @property
    def idle(self) -> bool:
        """Whether everything was handed to a connection."""
        all_started = self._next == len(self._unacked) and not self._background
        return all_started and not self._current and not self._unsequenced

    @property
    def has_ordinary(self) -> bool:
        """Whether ordinary messages wait to be handed to a connection, or for room here."""
        sending = self._current_is_ordinary and bool(self._current)
        return self._ordinary_waiting > 0 or sending or self._ordinary_budget.has_waiters

    @property
    def queued_bytes(self) -> int:
        """Bytes of all messages that are not acknowledged."""
        return self._ordinary_budget.used + self._background_budget.used

    def budget(self, kind: MessageKind) -> ByteBudget:
        """Return the budget for messages of a kind."""
        return self._background_budget if kind.background else self._ordinary_budget

    def set_limits(self, limit: int, background_limit: int) -> None:
        """Change the maximum bytes of both kinds of messages. They hold from the next acknowledgement on."""
        self._ordinary_budget.limit = limit
        self._background_budget.limit = background_limit

    async def put(self, frame: Frame, deadline: Deadline) -> None:
        """Queue a message. Raises OutboxFull after the deadline, OutboxDropped if `drop` comes first."""
        await self.budget(frame.kind).acquire(frame, deadline)

    def put_unsequenced(self, frame: Frame) -> None:
        """Send at the next frame boundary, before the queue. Such a frame is neither counted nor sent again.

        Dropped if `MAX_UNSEQUENCED` wait: later pings, pongs and acknowledgements replace earlier ones.
        """
        if len(self._unsequenced) < MAX_UNSEQUENCED:
            self._unsequenced.append(frame)

    def next_piece(self, limit: int) -> memoryview | None:
        """Return at most `limit` bytes to write next, or None. A frame is finished before another starts."""
        if not self._current:
            frame = self._start_next()
            if frame is None:
                return None
            self._current.extend(self._begin(frame))
            self._current_is_ordinary = not frame.kind.background
        head = self._current[0]
        if len(head) <= limit:
            return self._current.popleft()
        self._current[0] = head[limit:]
        return head[:limit]

    def ack(self, received: int) -> None:
        """Release the session's first `received` messages, which the peer has. Raises WireError if fewer were sent."""
        count = received - self._base
        if count > self._next:
            raise WireError("bad-ack", f"{received} messages acknowledged, {self._base + self._next} sent")
        for _ in range(count):
            frame = self._unacked.popleft()
            self.budget(frame.kind).release(frame)
            self.acked_bytes += frame.nbytes
        self._base = self._base + max(0, count)
        self._next = self._next - max(0, count)
        self._ordinary_budget.admit_waiting()
        self._background_budget.admit_waiting()

    def resume(self, received: int) -> None:
        """Continue over another connection, after the `received` messages that the peer has. Raises WireError."""
        if received < self._base:
            raise WireError("bad-ack", f"{received} messages received, but {self._base} were acknowledged before")
        self._current.clear()
        self._unsequenced.clear()
        # An earlier `resume`, for a connection that the peer had abandoned, may have reset `_next`. The peer can still
        # have any message that was ever started, so check `received` against that count.
        self._ever_started = max(self._ever_started, self._base + self._next)
        self._next = self._ever_started - self._base
        self.ack(received)
        self._next = 0
        self._ordinary_waiting = sum(not frame.kind.background for frame in self._unacked)

    def drop(self) -> None:
        """Drop everything and count from zero; waiting senders get OutboxDropped."""
        self._ordinary_budget.drop()
        self._background_budget.drop()
        for queue in (self._unacked, self._background, self._unsequenced):
            queue.clear()
        self._current.clear()
        self._base = self._next = self._ever_started = self._ordinary_waiting = 0

    def _admit(self, frame: Frame) -> None:
        self._unacked.append(frame)
        self._ordinary_waiting += 1

    def _start_next(self) -> Frame | None:
        if self._unsequenced:
            return self._unsequenced.popleft()
        if self._next == len(self._unacked):
            # a sender that waits for room counts as ordinary traffic: an acknowledgement admits it soon
            if self._ordinary_budget.has_waiters or not self._background or not self._may_begin():
                return None
            self._unacked.append(self._background.popleft())
        frame = self._unacked[self._next]
        self._next += 1
        if not frame.kind.background:
            self._ordinary_waiting -= 1
        return frame
