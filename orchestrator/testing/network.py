"""Simulates the network between nodes: delay, jitter, loss, duplicates, reordering, bandwidth, and partitions.

For each message, the simulated world asks `Network` when it arrives. Gossip travels as datagrams (`arrivals`), which
can be lost. Other messages take reliable, ordered links (`ordered_arrival`, `transfer`).

A `Site` is a home or a lab. Every byte between two sites takes the uplink of one and the downlink of the other, which
all machines of a site share. Bulk messages (`Network.transfer`) share each link evenly by connection, as TCP does.
Other messages go first. Nodes without a site have only the limits of their `Quality`, which serve in the order of
sending.

`Site` here is only a shared connection, and a `Link` is one direction of it. The entry points differ in this way:

    arrivals           returns 0 to 2 times at once    gossip
    ordered_arrival    returns 1 time at once          control messages, and bulk ones without sites
    transfer           calls back on arrival           bulk messages of sites, which later ones can slow down
"""

from __future__ import annotations

import heapq
import math
import random
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field

from actors.transport.links.uplink_scheduler import MAX_WAIT_S
from orchestrator.testing.kernel import Kernel

_MAX_LATE_S = 0.3
"""How much later a reordered or duplicated message can arrive."""
_BACKGROUND_PIECE = 1 << 20
"""Background messages give way after so many bytes, as the chunks of a state do."""
_SLACK_S = 1e-9
INSIDE_DELAY_S = 0.0005
"""The delay between two machines of a site."""


@dataclass(frozen=True)
class Quality:
    """How messages travel."""

    delay_s: float = 0.02
    jitter_s: float = 0.01
    loss: float = 0.0
    """Share of the messages that are lost."""
    duplicate: float = 0.0
    """Share that arrive twice."""
    reorder: float = 0.0
    """Share that are overtaken by later ones."""
    up_bytes_per_s: float = 0.0
    """Upload rate of every node; 0 for unlimited."""


@dataclass(frozen=True)
class Partition:
    """A partition: nothing passes from `one` to `other`, and with `both` nothing passes back."""

    one: frozenset[str]
    other: frozenset[str]
    both: bool

    def blocks(self, sender: str, receiver: str) -> bool:
        """Whether it loses a message."""
        forward = sender in self.one and receiver in self.other
        return forward or (self.both and sender in self.other and receiver in self.one)


class Link:
    """One direction of a connection to the internet. All messages that are under way get equal shares of its rate.

    One counter, `_served`, stands for the progress of all messages. At 100 bytes/s, messages of 100 and 300 bytes that
    begin together make it grow by 50 a second. The first ends after 2 s, at 100. The counter then grows by 100 a
    second, and the second ends after 4 s, at 300.
    """

    def __init__(self, kernel: Kernel, bytes_per_s: float) -> None:
        self._kernel = kernel
        self._rate = math.inf
        self.carried = 0.0
        """The bytes that have passed."""
        self._busy_s = 0.0
        self._served = 0.0
        """The bytes that a message has passed if it has been here since the link was last idle."""
        self._served_at = 0.0
        """The time of that count. It is in the future while urgent messages pass."""
        self._passing: list[tuple[float, int, float, Callable[[], None]]] = []
        """A heap of messages: the value of `_served` at which each ends, its number, its bytes, and what to call."""
        self._numbers = 0
        self._wake_at = math.inf
        self.rate = bytes_per_s

    @property
    def rate(self) -> float:
        """Bytes/s, or infinity. A new rate also applies to what is under way."""
        return self._rate

    @rate.setter
    def rate(self, bytes_per_s: float) -> None:
        if not bytes_per_s > 0:
            raise ValueError(f"a link needs a rate above 0, not {bytes_per_s}; a partition cuts it")
        self._advance()
        self._rate = bytes_per_s
        self._arm()

    @property
    def busy_s(self) -> float:
        """The time that the bytes so far have taken at the link's full rate."""
        return self._busy_s + (max(0.0, self._kernel.now - self._served_at) if self._passing else 0.0)

    def share(self, nbytes: float, passed: Callable[[], None]) -> None:
        """Let a message pass beside the others, and call `passed` at its end."""
        self._advance()
        self._numbers += 1
        heapq.heappush(self._passing, (self._served + nbytes, self._numbers, nbytes, passed))
        self._arm()

    def overtake(self, nbytes: float) -> float:
        """Let an urgent message pass while the others wait. Returns the time of its end."""
        self._advance()
        seconds = nbytes / self._rate
        self.carried += nbytes
        self._busy_s += seconds
        self._served_at += seconds
        return self._served_at

    def _advance(self) -> None:
        """Bring the count of served bytes up to the present."""
        seconds = self._kernel.now - self._served_at
        if seconds > 0:
            self._served_at = self._kernel.now
            if self._passing:
                self._served += seconds * self._rate / len(self._passing)
                self._busy_s += seconds

    def _next_end(self) -> float:
        return self._served_at + (self._passing[0][0] - self._served) * len(self._passing) / self._rate

    def _arm(self) -> None:
        """Schedule a wake-up for the end of the next message, unless an earlier one is scheduled already."""
        if self._passing and (end := self._next_end()) < self._wake_at:
            self._wake_at = end
            self._kernel.at(end, self._wake, end)

    def _wake(self, armed: float) -> None:
        """Complete the messages that have ended. Ignore a wake-up that an earlier one has replaced."""
        if armed != self._wake_at:
            return
        self._advance()
        ended = []
        while self._passing and self._next_end() <= self._kernel.now + _SLACK_S:
            _, _, nbytes, passed = heapq.heappop(self._passing)
            self.carried += nbytes
            ended.append(passed)
        if not self._passing:
            self._served = 0.0
        for passed in ended:
            passed()
        self._wake_at = math.inf
        self._arm()


@dataclass(frozen=True, eq=False)
class Site:
    """Machines behind one connection to the internet. `Network.add_site` makes one."""

    name: str
    up: Link
    down: Link
    delay_s: float
    """What the site adds to the delay of each message that leaves or enters it."""
    inside_bytes_per_s: float
    """The rate at which each of its machines sends to the others, and receives from them."""


@dataclass(eq=False)
class _Connection:
    """The bulk messages from one node to another. The next one begins when both links have carried the last."""

    sender: str
    receiver: str
    is_background: bool
    messages: deque[tuple[float, Callable[[float], None]]] = field(default_factory=deque)
    """The bytes of each, and what to call when it arrives. The first one is under way."""
    left: float = 0.0
    """The bytes of the first message that have not begun to pass."""
    began: float = 0.0
    links_awaited: int = 0
    pieces: int = 0
    """The number of pieces that it has begun."""


class Network:
    """Decides when a message arrives, and how often.

    Args:
        rng: the world's randomness.
        quality: that of all links that `set_pair` does not change.
        kernel: the world's clock, which sites need.
    """

    def __init__(self, rng: random.Random, quality: Quality, kernel: Kernel | None = None) -> None:
        self.quality = quality
        self.sites: dict[str, Site] = {}
        """Node -> its site."""
        self._rng = rng
        self._kernel = kernel or Kernel(0)
        self._inside: dict[str, tuple[Link, Link]] = {}
        """Node -> its uplink and its downlink within its site."""
        self._connections: dict[tuple[str, str, bool], _Connection] = {}
        """The connections that have messages."""
        self._sending: Counter[str] = Counter()
        """Node -> how many of its connections have ordinary messages."""
        self._giving_way: defaultdict[str, list[tuple[_Connection, int]]] = defaultdict(list)
        """Node -> the background connections that wait for them, and the pieces that each has begun."""
        self._pairs: dict[tuple[str, str], Quality] = {}
        self._partitions: dict[int, Partition] = {}
        self._numbers = 0
        self._free_at: dict[str, float] = {}
        """Node -> when it has uploaded all that it has sent so far; see `_queue`."""
        self._ordered: dict[tuple[str, str, bool], float] = {}
        """(Sender, receiver, urgent) -> the arrival of the last message, before which no later one arrives."""
        self._downlinks: dict[str, float] = {}
        """Node -> bytes/s that it can receive over ordered links, if that is limited."""
        self._links: dict[tuple[str, str], float] = {}
        """(Sender, receiver) -> bytes/s of the path between them, if that is limited."""
        self._passed_at: dict[Hashable, float] = {}
        """Downlink or path -> when its last message has passed."""
        self._throttles: dict[str, tuple[float, float]] = {}
        """Node -> the bytes/s to which its uplink has fallen, and when it recovers."""

    def add_site(
        self,
        name: str,
        up_bytes_per_s: float = math.inf,
        down_bytes_per_s: float = math.inf,
        delay_s: float = 0.0,
        inside_bytes_per_s: float = math.inf,
    ) -> Site:
        """Return a new site, for `place`. Raises ValueError for a rate that is not above 0."""
        up = Link(self._kernel, up_bytes_per_s)
        down = Link(self._kernel, down_bytes_per_s)
        return Site(name, up, down, delay_s, inside_bytes_per_s)

    def place(self, node: str, site: Site) -> None:
        """Put a node behind a site's connection."""
        self.sites[node] = site
        self._inside[node] = Link(self._kernel, site.inside_bytes_per_s), Link(self._kernel, site.inside_bytes_per_s)

    def set_pair(self, sender: str, receiver: str, quality: Quality) -> None:
        """Set the quality of the link from one node to another."""
        self._pairs[sender, receiver] = quality

    def limit_downlink(self, receiver: str, bytes_per_s: float) -> None:
        """Set the rate that all ordered links to a node share."""
        self._downlinks[receiver] = bytes_per_s

    def throttle(self, sender: str, bytes_per_s: float, until: float) -> None:
        """Slow down the ordered links of a node whose uplink is otherwise unlimited. Its backlog leaves at the end."""
        self._throttles[sender] = bytes_per_s, until

    def limit_path(self, one: str, other: str, bytes_per_s: float) -> None:
        """Set the rate of the ordered link between two nodes in each direction, as a slow relay does."""
        self._links[one, other] = self._links[other, one] = bytes_per_s

    def partition(self, one: Iterable[str], other: Iterable[str], *, both: bool = True) -> int:
        """Begin a partition; returns its number."""
        self._numbers += 1
        self._partitions[self._numbers] = Partition(frozenset(one), frozenset(other), both)
        return self._numbers

    def heal(self, number: int) -> None:
        """End a partition."""
        self._partitions.pop(number, None)

    def heal_all(self) -> None:
        """End all partitions."""
        self._partitions.clear()

    def blocked(self, sender: str, receiver: str) -> bool:
        """Whether a partition separates a sender from a receiver."""
        return bool(self._partitions) and any(
            partition.blocks(sender, receiver) for partition in self._partitions.values()
        )

    def arrivals(self, now: float, sender: str, receiver: str, nbytes: int = 0) -> tuple[float, ...]:
        """Times at which a datagram arrives: one, none or two."""
        if self._partitions and self.blocked(sender, receiver):
            return ()
        quality = self._pairs.get((sender, receiver), self.quality) if self._pairs else self.quality
        rng = self._rng.random
        if self.sites:
            at = self._overtake(now, sender, receiver, nbytes) + self._delay_s(sender, receiver, quality)
        else:
            at = now + quality.delay_s + quality.jitter_s * rng()
        if quality.up_bytes_per_s and nbytes:
            at += self._queue(now, sender, nbytes / quality.up_bytes_per_s)
        if quality.loss and rng() < quality.loss:
            return ()
        if quality.reorder and rng() < quality.reorder:
            at += _MAX_LATE_S * rng()
        if quality.duplicate and rng() < quality.duplicate:
            return at, at + _MAX_LATE_S * rng()
        return (at,)

    def ordered_arrival(
        self, now: float, sender: str, receiver: str, nbytes: int = 0, *, urgent: bool = False
    ) -> float | None:
        """When a message arrives over a reliable, ordered link, which repeats lost ones. None in a partition.

        Urgent messages have a connection of their own. They use bandwidth, but do not wait for others.
        On the links of sites, every message that is sent this way goes first: bulk messages need `transfer`.
        """
        if self.blocked(sender, receiver):
            return None
        return self._in_order(self._overtake(now, sender, receiver, nbytes), sender, receiver, nbytes, urgent=urgent)

    def transfer(
        self, sender: str, receiver: str, nbytes: float, arrived: Callable[[float], None], *, background: bool = False
    ) -> bool:
        """Send a bulk message over a reliable, ordered link. Returns False, and sends nothing, in a partition.

        Args:
            sender: a node.
            receiver: another node.
            nbytes: the size of the message.
            arrived: called at its arrival, with the seconds between its first byte and its last.
            background: whether it gives way to the sender's other bulk messages, as `UplinkScheduler` has it.
        """
        if self._partitions and self.blocked(sender, receiver):
            return False
        key = (sender, receiver, background)
        connection = self._connections.get(key)
        if connection is None:
            connection = self._connections[key] = _Connection(sender, receiver, background)
            self._sending[sender] += not background
        connection.messages.append((nbytes, arrived))
        if len(connection.messages) == 1:
            self._begin_message(connection)
        return True

    def drop_transfers(self, node: str) -> None:
        """Forget the bulk messages that are on their way to or from a node, whose process has ended."""
        for connection in list(self._connections.values()):
            if node in (connection.sender, connection.receiver):
                connection.messages.clear()
                self._close(connection)

    def _route(self, sender: str, receiver: str) -> list[Link]:
        """Return the links that limit the bytes between two nodes."""
        source = self.sites.get(sender)
        target = self.sites.get(receiver)
        if source is not None and source is target:
            links = self._inside[sender][0], self._inside[receiver][1]
            return list(links) if source.inside_bytes_per_s < math.inf else []
        uplink = [source.up] if source else []
        return [*uplink, target.down] if target else uplink

    def _delay_s(self, sender: str, receiver: str, quality: Quality) -> float:
        source = self.sites.get(sender)
        target = self.sites.get(receiver)
        if source is not None and source is target:
            return INSIDE_DELAY_S
        added_s = (source.delay_s if source else 0.0) + (target.delay_s if target else 0.0)
        return quality.delay_s + quality.jitter_s * self._rng.random() + added_s

    def _overtake(self, now: float, sender: str, receiver: str, nbytes: float) -> float:
        """Return when a message that goes first has passed the links of its sites."""
        if nbytes and self.sites:
            for link in self._route(sender, receiver):
                now = max(now, link.overtake(nbytes))
        return now

    def _begin_message(self, connection: _Connection) -> None:
        connection.left = connection.messages[0][0]
        connection.began = self._kernel.now
        self._next_piece(connection)

    def _next_piece(self, connection: _Connection) -> None:
        """Begin a message's next piece. A background one waits up to `MAX_WAIT_S` for the sender's other messages."""
        if connection.is_background and self._sending[connection.sender]:
            self._giving_way[connection.sender].append((connection, connection.pieces))
            self._kernel.after(MAX_WAIT_S, self._begin_piece, connection, connection.pieces)
        else:
            self._begin_piece(connection, connection.pieces)

    def _begin_piece(self, connection: _Connection, number: int) -> None:
        if number != connection.pieces or not connection.messages:  # this piece has begun already, or was dropped
            return
        connection.pieces += 1
        nbytes = min(connection.left, _BACKGROUND_PIECE) if connection.is_background else connection.left
        connection.left -= nbytes
        route = self._route(connection.sender, connection.receiver)
        connection.links_awaited = max(1, len(route))

        def passed() -> None:
            connection.links_awaited -= 1
            if not connection.links_awaited and connection.messages:
                self._piece_passed(connection)

        for link in route:
            link.share(nbytes, passed)
        if not route:
            self._kernel.after(0.0, passed)

    def _piece_passed(self, connection: _Connection) -> None:
        if connection.left:
            self._next_piece(connection)
            return
        now = self._kernel.now
        nbytes, arrived = connection.messages.popleft()
        at = self._in_order(now, connection.sender, connection.receiver, nbytes, urgent=False)
        self._kernel.at(at, arrived, now - connection.began)
        if connection.messages:
            self._begin_message(connection)
        else:
            self._close(connection)

    def _close(self, connection: _Connection) -> None:
        sender = connection.sender
        del self._connections[sender, connection.receiver, connection.is_background]
        self._sending[sender] -= not connection.is_background
        if not self._sending[sender]:
            for waiting, number in self._giving_way.pop(sender, ()):
                self._begin_piece(waiting, number)

    def _in_order(self, now: float, sender: str, receiver: str, nbytes: float, *, urgent: bool) -> float:
        """Return when a message arrives that has passed the links of its sites.

        The time is the sum of the delay, the wait for the slowest of uplink, path and downlink, a throttled uplink's
        wait, and retransmissions. An urgent message takes only its own transfer time in place of the waits.
        """
        quality = self._pairs.get((sender, receiver), self.quality)
        if self.sites:
            at = now + self._delay_s(sender, receiver, quality)
        else:
            at = now + quality.delay_s + quality.jitter_s * self._rng.random()
        waits = self._queue(now, sender, nbytes / quality.up_bytes_per_s) if quality.up_bytes_per_s and nbytes else 0.0
        for place, rate in self._limits(sender, receiver):  # bytes arrive while later ones are still being sent
            passed_at = self._passed_at[place] = max(now, self._passed_at.get(place, 0.0)) + nbytes / rate
            waits = max(waits, passed_at - now)
        at += self.transfer_s(sender, receiver, nbytes) if urgent else waits
        thin_rate, recovers_at = self._throttles.get(sender, (0.0, now))
        if now < recovers_at:
            queued_s = self._queue(now, sender, nbytes / thin_rate)
            at += min(nbytes / thin_rate if urgent else queued_s, recovers_at - now)
        while quality.loss and self._rng.random() < quality.loss:
            at += 2 * quality.delay_s + 0.2  # each loss costs a round trip and a retransmission timeout
        at = max(at, self._ordered.get((sender, receiver, urgent), 0.0))
        self._ordered[sender, receiver, urgent] = at
        return at

    def transfer_s(self, sender: str, receiver: str, nbytes: float) -> float:
        """Seconds that a message takes by itself, on the slowest one of uplink, path and downlink. Sites aside."""
        up = self._pairs.get((sender, receiver), self.quality).up_bytes_per_s or math.inf
        return nbytes / min([up, *(rate for _, rate in self._limits(sender, receiver))])

    def _limits(self, sender: str, receiver: str) -> list[tuple[Hashable, float]]:
        """Return what limits a message after the sender's uplink, with its rate."""
        if not self._downlinks and not self._links:
            return []
        rates = ((receiver, self._downlinks.get(receiver)), ((sender, receiver), self._links.get((sender, receiver))))
        return [(place, rate) for place, rate in rates if rate]

    def _queue(self, now: float, sender: str, seconds: float) -> float:
        """Seconds until the sender has uploaded a message that takes `seconds` by itself."""
        free = max(now, self._free_at.get(sender, 0.0)) + seconds
        self._free_at[sender] = free
        return free - now
