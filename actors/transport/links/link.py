"""The link to one member: two lanes, and a session that survives short breaks.

`TcpTransport` has one `PeerLink` for each other member. Its *lanes*, control and bulk (tensors), each have one
connection, which begins with a *hello* from both sides. The hello names a *session* and says how many of its messages
have arrived, so that a new connection resumes exactly where a broken one stopped.

connecting --both hellos--> up --a lane breaks--> broken --both hellos--> up     no message is lost or repeated
                                 +--- silent, or broken for too long ---> lost --both hellos--> up in another session
                                 +--- unused, in a large mesh ---> standby --a message--> up

Both sides count messages within a session. A side that restarted, or gave the link up, names another session in its
hello. The other side then drops its queue and reports that the peer was lost and is back.

Where to look: `outbox` admits messages to the queue and keeps them until they are acknowledged, `liveness` decides
when the peer is lost, `redial` when to dial.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
import secrets
from collections import deque
from collections.abc import Callable
from typing import Protocol

from actors.transport.connections.connection import Connection
from actors.transport.connections.messages import (
    Aside,
    Envelope,
    Goodbye,
    Hello,
    LinkAck,
    LinkPing,
    LinkPong,
    StreamsWanted,
)
from actors.transport.connections.profile import LinkProfile
from actors.transport.connections.sockets import loss_of
from actors.transport.emulation.shaper import Shaper
from actors.transport.links.busy_time import TransferTime
from actors.transport.links.lane import LinkLane
from actors.transport.links.liveness import Liveness
from actors.transport.links.outbox import OutboxDropped, OutboxFull
from actors.transport.links.redial import Redial
from actors.transport.links.uplink_scheduler import UplinkScheduler
from actors.transport.streams.stream_count import StreamCount
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.errors import LinkError, WireError
from actors.transport.wire.frame import Frame
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Array, LinkInfo, Path, Peer

_IN_USE_S = 10.0
"""Seconds after a message for which a link counts as in use, and is pinged often."""
_SURPLUS_S = 2.0
"""A link that one side does not need closes after this many seconds without a message."""
_SILENT = 0.2
"""Other connections are tried after this share of `silence_s` without an answer. With less, a busy peer has to accept
more of them; with more, messages wait for longer when a relay dies or an address changes."""
# Received messages are acknowledged after this many bytes, messages or seconds.
_MAX_BYTES = 1 << 20
_MAX_STREAMED_BYTES = 4 << 20
"""Replaces `_MAX_BYTES` while further tensors arrive over streams, whose outbox is larger."""
_MAX_MESSAGES = 64
_MAX_DELAY_S = 0.1
# `RateMeter` averages over this many intervals of this length.
INTERVAL_S = 1.0
INTERVALS = 5


class LinkHost(Protocol):
    """What a link needs from its transport."""

    profile: LinkProfile
    transfers: TransferTime
    """Time in which any link sent or received tensors."""

    def base_hello(self, lane: Lane) -> Hello:
        """Return a hello without session and counts."""

    def frame_of(self, message: object) -> Frame:
        """Encode a link message, and count its bytes as control traffic."""

    async def dial(self, link: PeerLink, lane: Lane) -> bool:
        """Dial once, and return whether the lane has a connection."""

    def deliver(self, link: PeerLink, message: object, tensors: tuple[Array, ...]) -> None:
        """Pass a message to the owner of the transport."""

    def on_aside(self, link: PeerLink, message: Aside | Envelope) -> None:
        """A message arrived for another part of the transport."""

    def peer_up(self, link: PeerLink) -> None:
        """Report that the link is up."""

    def peer_down(self, link: PeerLink, reason: str) -> None:
        """Report that the peer is lost."""


class PeerLink:
    """Both lanes to one member.

    `TcpTransport` (`_host`) calls `attach` for each connection whose hello it has accepted. A lane may have two
    connections for a moment: the one in use, and a `pending` one that was dialled here and awaits the peer's hello.
    That happens when both sides dial at once, when the peer is silent, or when a direct path replaces a relayed one.
    `is_redundant` makes both sides keep the same connection.

    A *permanent* link stays connected without messages. Any other goes on standby once it has been unused for
    `standby_s`, or for `_SURPLUS_S` if one side wants to be rid of it.
    """

    def __init__(
        self, peer: Peer, host: LinkHost, shaper: Shaper | None, uplink: UplinkScheduler, *, dials: bool, cores: int = 1
    ) -> None:
        self.peer = peer
        stream_count = StreamCount(host.profile.min_streams, host.profile.max_streams, cores)
        self.lanes = {
            Lane.CONTROL: LinkLane(Lane.CONTROL, peer.peer_id, shaper, uplink, host.transfers),
            Lane.BULK: LinkLane(Lane.BULK, peer.peer_id, shaper, uplink, host.transfers, stream_count),
        }
        self._host = host
        self._loop = asyncio.get_running_loop()
        self._liveness = Liveness(host.profile, self._loop.time())
        self._own_session = secrets.token_hex(8)
        self._peer_session: str | None = None
        self._rtt: float | None = None
        self._rate = RateMeter()
        self._pinged_at = -math.inf
        self._used_at = -math.inf
        """When the last message was sent or received, link messages excluded."""
        self._peer_closing = False
        """The peer sent a Goodbye."""
        self._acks = DelayedAck(lambda: self.tell(LinkAck(*self._received())))
        self.closed = False
        self._reported_up = False
        """The last report to the owner was that the peer is up."""
        self.on_wake: Callable[[PeerLink], None] = lambda link: None
        """Called when the link ends its standby."""
        self._permanent = True
        self._surplus = False
        """Whether the link should close soon: this side has too many links, or the peer does not need this one."""
        self._redial = Redial(self.lanes.values(), lambda lane: host.dial(self, lane), peer.name, first=dials)

    # Connections

    def hello(self, lane: Lane) -> Hello:
        """Return the first message over a connection of this link."""
        return dataclasses.replace(
            self._host.base_hello(lane),
            lane=lane,
            session=self._own_session,
            received=self.lanes[lane].received,
            peer_session=self._peer_session or "",
        )

    def attach(self, connection: Connection) -> None:
        """Use a connection whose hello was accepted for its lane, instead of an earlier one. Raises WireError."""
        assert connection.hello is not None
        lane = self.lanes[connection.hello.lane]
        # Abort a pending connection: its hello has a count of received messages that is about to be outdated.
        if lane.pending not in (None, connection):
            lane.pending.abort("the peer was quicker")
        old = lane.disconnect()
        lane.connection = connection
        if lane.lane is Lane.CONTROL:  # the path may have changed, so measure the round trip anew
            self.lanes[Lane.BULK].shortest_ping_s = 0.0
            self._pinged_at = -math.inf
        if old is not None:
            old.live = False
            old.abort("replaced by a newer connection")
            self._liveness.on_broken(self._loop.time())
        self._go_live()

    def is_redundant(self, new: Connection, lane: Lane, *, dialled: bool) -> bool:
        """Whether to refuse a new connection. If both sides dial, the one dialled by the smaller id stays.

        A direct connection replaces a relayed one, and any replaces a silent one, which the peer may have lost.

        dialled: whether this participant has dialled the new connection.
        """
        old = self.lanes[lane].connection
        # Only the side with the smaller id refuses, and only connections that the peer has dialled. One that was
        # dialled here is still needed, or `attach` would have aborted it.
        if dialled or not self._redial.first:
            return False
        if old is None:
            return self.lanes[lane].pending is not None
        is_more_direct = old.path is Path.RELAYED and new.path is not Path.RELAYED
        if is_more_direct and self.lanes[lane].pending is not None:  # both have found a direct path
            return True
        return not is_more_direct and not self._redial.is_stale(self.lanes[lane])

    def _go_live(self) -> None:
        """Start both lanes when both have a connection and their hellos name the same session."""
        hellos = [lane.connection.hello for lane in self.lanes.values() if lane.connection is not None]
        sessions = {hello.session for hello in hellos if hello is not None}
        if len(hellos) < len(self.lanes) or len(sessions) != 1:
            return
        if any(not lane.live and lane.pending not in (None, lane.connection) for lane in self.lanes.values()):
            return  # the replacement's hello does not count the messages that wait, so the peer will repeat them
        (session,) = sessions
        # Another session means that the peer has dropped its queues and counts, so this side does the same.
        if self._peer_session not in (None, session):
            self._restart("it restarted, or had given this link up", report=self._reported_up)
        if self.closed:
            return
        self._peer_session = session
        self._peer_closing = False
        self._liveness.on_up(self._loop.time())
        self._redial.silent = False
        self._redial.wanted.set()
        self.on_wake(self)
        if not self._reported_up:
            self._reported_up = True
            self._host.peer_up(self)
        for lane in self.lanes.values():
            connection = lane.connection
            if connection is not None and connection.hello is not None and not connection.live:
                # The peer's count of received messages is valid only if it refers to this side's present session.
                is_same_session = connection.hello.peer_session == self._own_session
                lane.start(connection.hello.received if is_same_session else 0)

    def on_handshake_ended(self) -> None:
        """Try again to start the lanes, which may have waited for a pending connection that is now settled."""
        if not self.closed and not all(lane.live for lane in self.lanes.values()):
            try:
                self._go_live()
            except WireError as error:
                self.end_session(error.detail)

    def end_session(self, reason: str) -> None:
        """Give up the session, so that both sides count from zero. With unequal counts, every connection would fail."""
        for lane in self.lanes.values():
            if lane.pending is not None:  # its hello names the old session
                lane.pending.abort(reason)
        if not (self.closed or self._liveness.lost):
            self._declare_lost(reason)

    def _restart(self, reason: str, *, report: bool) -> None:
        """Drop the queues and counts of both lanes, and tell the owner that the peer was lost if `report` is set."""
        for lane in self.lanes.values():
            lane.restart()
        self._rtt = None
        self._reported_up = False
        if report:
            self._host.peer_down(self, reason)

    def connection_closed(self, connection: Connection) -> None:
        """Detach a closed connection. The link is then broken, goes on standby, or is lost after a Goodbye."""
        for lane in self.lanes.values():
            if lane.connection is connection:
                lane.disconnect()
                self._liveness.on_broken(self._loop.time())
                if lane.pending is None and not self._peer_closing:
                    # Only the control lane has pings, so only it shows that a router has dropped both connections.
                    if lane.lane is Lane.CONTROL:
                        self._abort("the control lane broke")
                    self._stand_by_if_unused()
        if self._peer_closing and not self.closed and all(lane.connection is None for lane in self.lanes.values()):
            self._declare_lost("it closed its links")

    def _declare_lost(self, reason: str) -> None:
        """Give the peer up: end the session, drop the queues and report the loss. Dialling continues."""
        self._peer_closing = False
        self._liveness.mark_lost()
        self._own_session = secrets.token_hex(8)
        self._peer_session = None
        self._abort(reason)
        self._restart(reason, report=True)

    def _abort(self, reason: str) -> None:
        for lane in self.lanes.values():
            connection = lane.disconnect()
            if connection is not None:
                connection.abort(reason)

    # Standby

    @property
    def on_standby(self) -> bool:
        """Whether the link has no connections because neither side needs it."""
        return not self._redial.wanted.is_set()

    def set_permanent(self, *, permanent: bool) -> None:
        """Keep the link connected even without messages, or not."""
        self._permanent = permanent
        if permanent:
            self._wake()
        elif not (self.up or self.on_standby):
            self._stand_by_if_unused()

    @property
    def is_permanent(self) -> bool:
        """Whether this side keeps the link without messages."""
        return self._permanent

    @property
    def used_at(self) -> float:
        """When a message was last sent or received."""
        return self._used_at

    def give_up_place(self) -> None:
        """Mark the link as surplus, and ping at once, which tells the peer. It closes unless either side uses it."""
        if not (self._surplus or self._permanent) and self._loop.time() - self._used_at >= _SURPLUS_S:
            self._surplus = True
            self._pinged_at = -math.inf

    def on_unwanted(self) -> None:
        """Put the link on standby because the peer does not need it, unless this side does."""
        self._surplus = True
        self._stand_by_if_unused()

    @property
    def _unused(self) -> bool:
        standby_s = self._host.profile.standby_s
        if self._surplus:
            standby_s = min(standby_s, _SURPLUS_S)
        recent = self._loop.time() - self._used_at < standby_s
        return not (self._permanent or recent or any(lane.outbox.queued_bytes for lane in self.lanes.values()))

    def _stand_by_if_unused(self) -> None:
        """Close the connections, but keep the session. If the peer needs the link after all, it dials again."""
        if self._unused and not (self._liveness.lost or self._peer_closing or self.closed):
            self._redial.wanted.clear()
            self._liveness.on_standby()
            self._abort("the link is not needed")

    def use(self) -> None:
        """Mark the link as in use and end its standby, because one side has messages for the other."""
        self._used_at = self._loop.time()
        self._surplus = False
        self._wake()

    def _wake(self) -> None:
        if self.on_standby:
            self._liveness.on_wanted(self._loop.time())
            self._redial.wanted.set()
            self.on_wake(self)

    # Liveness

    def extend_after_stall(self, seconds: float) -> None:
        """Extend the timeouts by the seconds in which this process did not run."""
        self._liveness.extend_after_stall(seconds, self._loop.time())

    def on_dial_refused(self) -> None:
        """Note a refused connection. If the link is broken too, the peer's process has ended, and it is lost now."""
        now = self._loop.time()
        self._liveness.on_refused(now)
        self._check_liveness(now)

    def _check_liveness(self, now: float) -> None:
        reason = self._liveness.reason_lost(now)
        if reason is not None and not self.closed:
            self._declare_lost(reason)

    def tick(self, now: float) -> None:
        """Check whether the peer is lost, and send a ping if one is due."""
        self._check_liveness(now)
        self.lanes[Lane.BULK].adjust_streams()
        self._rate.update(sum(lane.sent_bytes + lane.received_bytes for lane in self.lanes.values()), now)
        busy = now - self._used_at < _IN_USE_S or not self.idle
        interval = self._host.profile.ping_s if busy else self._host.profile.idle_ping_s
        if now >= self._pinged_at + interval and self.lanes[Lane.CONTROL].live:
            self._pinged_at = now
            self._send_unsequenced(LinkPing(now, *self._received(), self._unused))
        unanswered = now - self._liveness.heard_at - interval
        if self.up and unanswered > _SILENT * self._host.profile.silence_s:
            self._redial.silent = True

    def on_bytes(self, connection: Connection, nbytes: int) -> None:
        """Count bytes from the peer, which also show that it is alive."""
        now = self._loop.time()
        if connection.hello is not None:
            self.lanes[connection.hello.lane].on_bytes(nbytes, now, in_payload=connection.in_payload)
        self._liveness.on_bytes(now)
        self._redial.silent = False

    # Messages

    async def send(self, frame: Frame, deadline: Deadline) -> None:
        """Queue a message. Raises LinkError."""
        name = self.peer.name
        lane = self.lanes[frame.kind.lane]
        self.use()
        if self._liveness.lost or self.closed:
            raise LinkError(name, f"the peer is lost; {frame.kind.kind} was not sent")
        if deadline.expired:
            raise LinkError(name, f"the deadline passed before {frame.kind.kind} was queued")
        try:
            await lane.outbox.put(frame, deadline)
        except OutboxFull:
            budget = lane.outbox.budget(frame.kind)
            queue = "background" if frame.kind.background else lane.lane.name.lower()
            state = "up" if self._liveness.up else "not connected"
            detail = f"its {queue} queue was full until the deadline ({budget.used} of {budget.limit} bytes)"
            raise LinkError(name, f"{detail}; {frame.kind.kind} was not sent; the link is {state}") from None
        except OutboxDropped:
            raise LinkError(name, f"the peer was lost while {frame.kind.kind} waited for room in the queue") from None
        lane.pump()

    def on_message(self, connection: Connection, message: object, tensors: tuple[Array, ...]) -> None:
        """Handle a message from a live connection. Raises WireError for an impossible acknowledgement."""
        if isinstance(message, LinkPing | LinkPong | LinkAck):
            self.lanes[Lane.CONTROL].on_ack(message.control)
            self.lanes[Lane.BULK].on_ack(message.bulk)
            if isinstance(message, LinkPing):
                self._send_unsequenced(LinkPong(message.sent_at, *self._received()))
                if message.unused:
                    self.on_unwanted()
            elif isinstance(message, LinkPong):
                self._update_rtt(message.sent_at)
        elif isinstance(message, Goodbye):
            self._peer_closing = True
        elif isinstance(message, Aside | Envelope):
            self._host.on_aside(self, message)
        else:
            self.count_received(connection, sum(tensor.nbytes for tensor in tensors))
            self._host.deliver(self, message, tensors)

    def count_received(self, connection: Connection, nbytes: int) -> None:
        """Count a received message, also a refused or malformed one, so that the peer does not send it again."""
        if connection.hello is None or not connection.live:
            return
        self._used_at = self._loop.time()
        self._surplus = False
        self.lanes[connection.hello.lane].received += 1
        self._acks.add(nbytes, _MAX_STREAMED_BYTES if connection.has_undelivered else _MAX_BYTES)

    def _received(self) -> tuple[int, int]:
        """Return both lanes' counts of received messages. The caller sends them, so the delayed ack is cancelled."""
        self._acks.clear()
        return self.lanes[Lane.CONTROL].received, self.lanes[Lane.BULK].received

    def _send_unsequenced(self, message: object) -> None:
        """Send a message of the link itself ahead of the queue. It is neither counted nor repeated after a break."""
        control = self.lanes[Lane.CONTROL]
        control.outbox.put_unsequenced(self._host.frame_of(message))
        control.pump()

    def _update_rtt(self, sent_at: float) -> None:
        sample = self._loop.time() - sent_at
        if sample < 0:
            raise WireError("bad-pong", "a pong for a ping that was not sent yet")
        self._rtt = sample if self._rtt is None else self._rtt + (sample - self._rtt) / 8
        bulk = self.lanes[Lane.BULK]
        bulk.shortest_ping_s = min(sample, bulk.shortest_ping_s or sample)

    # State and closing

    @property
    def up(self) -> bool:
        """Whether both lanes work."""
        return self._liveness.up

    @property
    def is_silent(self) -> bool:
        """Whether the peer does not answer, or is lost."""
        return self._redial.silent or self._liveness.lost

    def info(self) -> LinkInfo:
        """Return the state of the link."""
        lanes = self.lanes.values()
        paths = {lane.connection.path for lane in lanes if lane.connection is not None}
        return LinkInfo(
            self.peer.peer_id,
            self.peer.name,
            self._liveness.up,
            self._rtt,
            sum(lane.sent_bytes for lane in lanes),
            sum(lane.received_bytes for lane in lanes),
            sum(lane.outbox.queued_bytes for lane in lanes),
            self.lanes[Lane.BULK].arriving_s,
            self._liveness.state(paths, silent=self._redial.silent, formed=self._reported_up),
            loss_of(bulk.socket) if (bulk := self.lanes[Lane.BULK].connection) is not None else None,
            self._rate.bytes_per_s,
            self.lanes[Lane.BULK].streams,
        )

    def tell(self, message: Goodbye | LinkAck | StreamsWanted | Aside | Envelope) -> None:
        """Send a message of the link itself, if the link is up."""
        if self.lanes[Lane.CONTROL].live:
            self._send_unsequenced(message)

    @property
    def idle(self) -> bool:
        """Whether nothing waits to be written over a live lane."""
        return all(lane.idle for lane in self.lanes.values())

    def stop(self) -> list[Connection]:
        """Stop sending and dialling. Returns the connections, which the caller closes."""
        self.closed = True
        self._redial.stop()
        self._acks.clear()
        for lane in self.lanes.values():
            lane.stop()
        return [lane.connection for lane in self.lanes.values() if lane.connection is not None]

    async def join(self) -> None:
        """Wait until dialling has stopped."""
        await self._redial.join()


class DelayedAck:
    """Calls `acknowledge` after some bytes, messages or time: for several messages at once, as TCP does."""

    def __init__(self, acknowledge: Callable[[], None]) -> None:
        self._acknowledge = acknowledge
        self._bytes = self._messages = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, nbytes: int, max_bytes: int = _MAX_BYTES) -> None:
        """Count a received message, and acknowledge now if a limit is reached."""
        self._messages += 1
        self._bytes += nbytes
        if self._bytes >= max_bytes or self._messages >= _MAX_MESSAGES:
            self._due()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_MAX_DELAY_S, self._due)

    def clear(self) -> None:
        """Cancel the pending acknowledgement."""
        self._bytes = self._messages = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _due(self) -> None:
        self.clear()
        self._acknowledge()


class RateMeter:
    """Bytes per second over the last seconds. Times are seconds of any one clock."""

    def __init__(self) -> None:
        self._totals: deque[tuple[float, int]] = deque(maxlen=INTERVALS + 1)

    def update(self, total: int, now: float) -> None:
        """Note the bytes since the beginning. Called more often than once in `INTERVAL_S`."""
        if not self._totals or now - self._totals[-1][0] >= INTERVAL_S:
            self._totals.append((now, total))

    @property
    def bytes_per_s(self) -> float:
        """The average rate; 0 before the first interval has passed."""
        if len(self._totals) < 2:
            return 0.0
        began, before = self._totals[0]
        ended, after = self._totals[-1]
        return (after - before) / (ended - began)
