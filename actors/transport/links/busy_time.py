"""Measures of a participant's traffic: the bytes that it sends, and how long tensors were on their way.

The links report each interval in which bytes of a tensor were leaving or arriving. From these, `LineTime` estimates the
bandwidth of this participant's own *line*, its uplink or downlink, apart from the slowness of its peers. *Fading*
halves the weight of all earlier transfers, so that the estimates follow changes.

For example, 10 MB go to peer A in 1 s, and then 10 MB to peer B in 4 s. The line can do 10 MB/s, so it would have
needed 2 of those 5 seconds: `own_share` is 0.4, and `bytes_per_s` is 10 MB/s. The step profiler (`shards/profiler.py`)
reads these estimates, and calls `fade`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from actors.transport.wire.frame import Frame
from actors.transport.wire.schema import TrafficClass
from actors.transport.wire.values import SentBytes

SMALL_SHARE = 0.25
"""The rate of a peer is not trusted if it has less than this share of the bytes of the peer with the most."""
MIN_MEASURED_S = 0.1
"""Shorter transfers give no rate: buffers take most of their bytes."""
CONVINCING_BYTES = 4 << 20
"""If so much has passed since the last fading, the line has at least that rate, however slow it was before."""
BUFFERED_S = 1.0
"""A tensor that seems to arrive in less time may have waited in a socket's buffer."""
FIRST_WINDOW_S = 0.125
FEWEST_WINDOWS = 8
MOST_WINDOWS = 32
"""The time in which tensors arrived is cut into windows. They become twice as long whenever there are this many."""
STEADY = 0.7
"""A downlink is full if its median window has this share of the rate of its best one."""


class BusyTime:
    """Adds up the time in which at least one of some activities was under way."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.watch: Callable[[float, float], None] | None = None
        """Called with the start and end of each interval that is counted."""
        self._until = 0.0

    def add(self, began: float, ended: float) -> float:
        """Add an interval; return the seconds that it adds.

        Intervals come in the order of their ends; a gap before the last end is not filled later.
        """
        began = max(began, self._until)
        if ended <= began:
            return 0.0
        self.seconds = self.seconds + ended - began
        self._until = ended
        if self.watch is not None:
            self.watch(began, ended)
        return ended - began


class LineTime(BusyTime):
    """The time in which tensors passed a participant's uplink, or its downlink.

    The sender's uplink or the receiver's downlink limits a transfer, and both ends wait. The highest rate to any peer
    is a lower bound of this participant's bandwidth, so slower transfers are attributed to the peers.
    """

    def __init__(self) -> None:
        super().__init__()
        self._recent_s = 0.0
        """The busy seconds, halved at each fading."""
        self._faded_at_s = 0.0
        """The value of `seconds` at the last fading."""
        self._newest_bytes = 0
        """The bytes since the last fading."""
        self._peers: dict[str, tuple[float, float]] = {}
        """Peer id -> recent bytes, and the seconds that they took."""

    def add_transfer(self, peer: str, nbytes: int, began: float, ended: float) -> None:
        """Add an interval in which this many bytes passed to or from a peer."""
        self._recent_s += self.add(began, ended)
        self._newest_bytes += nbytes
        earlier_bytes, earlier_s = self._peers.get(peer, (0.0, 0.0))
        self._peers[peer] = (earlier_bytes + nbytes, earlier_s + ended - began)

    def own_share(self) -> float:
        """Return the share of the recent time that this line would have needed with fast peers, from 0 to 1."""
        most_bytes = max((nbytes for nbytes, _ in self._peers.values()), default=0.0)
        if most_bytes <= 0 or self._recent_s <= 0:
            return 1.0
        # The fastest peer shows what this line can do. At that rate, all bytes would take bytes * best_s_per_byte.
        best_s_per_byte = min(
            seconds / nbytes for nbytes, seconds in self._peers.values() if nbytes >= SMALL_SHARE * most_bytes
        )
        return min(1.0, sum(nbytes for nbytes, _ in self._peers.values()) * best_s_per_byte / self._recent_s)

    def bytes_per_s(self) -> float:
        """Return the recent rate of this line with fast peers; 0 if it has hardly been waited for."""
        if self._recent_s < MIN_MEASURED_S or not (share := self.own_share()):
            return 0.0
        rate = sum(nbytes for nbytes, _ in self._peers.values()) / (self._recent_s * share)
        if self._newest_bytes < CONVINCING_BYTES:
            return rate
        return max(rate, self._newest_bytes / max(MIN_MEASURED_S, self.seconds - self._faded_at_s))

    def fade(self) -> None:
        """Halve the weight of all transfers so far. Peers that have less than a byte left are forgotten."""
        self._recent_s /= 2
        self._faded_at_s = self.seconds
        self._newest_bytes = 0
        self._peers = {peer: (nbytes / 2, seconds / 2) for peer, (nbytes, seconds) in self._peers.items() if nbytes > 1}


class DownloadTime(LineTime):
    """The time in which tensors passed a downlink.

    A receiver cannot see the queue in front of its downlink. But tensors arrive at one rate if that is full, however
    many peers send. If the senders set the pace, the rate changes with them.
    """

    def __init__(self) -> None:
        super().__init__()
        self._window_s = FIRST_WINDOW_S
        self._windows = [0.0] * MOST_WINDOWS
        """The bytes that have arrived in each window since the last fading."""
        self._proven_rate = 0.0
        """The highest rate in bytes per second that a single tensor has reached since the last fading."""

    def add_transfer(self, peer: str, nbytes: int, began: float, ended: float) -> None:
        """Add an interval in which this many bytes arrived from a peer."""
        super().add_transfer(peer, nbytes, began, ended)
        self._proven_rate = max(self._proven_rate, nbytes / max(BUFFERED_S, ended - began))
        busy_s = self.seconds - self._faded_at_s
        while busy_s >= MOST_WINDOWS * self._window_s:
            self._window_s *= 2
            merged = [first + second for first, second in zip(self._windows[::2], self._windows[1::2], strict=True)]
            self._windows = merged + [0.0] * len(merged)
        # Spread the bytes evenly over the windows that the interval covers. The line was busy throughout the interval,
        # so it is the newest part of the busy time. `end` and `length` are measured in windows.
        end = busy_s / self._window_s
        length = (ended - began) / self._window_s
        if length <= end % 1:
            self._windows[int(end)] += nbytes
            return
        for index in range(max(0, int(end - length)), int(end) + 1):
            self._windows[index] += nbytes * (min(end, index + 1) - max(end - length, index)) / length

    def limit_bytes_per_s(self) -> float:
        """Return the rate of this downlink if it has been full since the last fading; otherwise 0."""
        complete = int((self.seconds - self._faded_at_s) / self._window_s)
        rates = sorted(nbytes / self._window_s for nbytes in self._windows[:complete])
        if len(rates) < FEWEST_WINDOWS or rates[len(rates) // 2] < STEADY * rates[-1]:
            return 0.0
        rate = rates[3 * len(rates) // 4]  # the upper quartile
        # A slow sender keeps the line busy for so long that the windows hide what came faster.
        return 0.0 if self._proven_rate > 2 * rate else rate

    def fade(self) -> None:
        """Halve the weight of all transfers so far, and begin the windows anew.

        A link that has fallen or recovered then shows in the very next round.
        """
        super().fade()
        self._proven_rate = 0.0
        self._window_s = FIRST_WINDOW_S
        self._windows = [0.0] * MOST_WINDOWS


class TransferTime(BusyTime):
    """The time in which tensors were on their way to or from a participant."""

    def __init__(self) -> None:
        super().__init__()
        self.uploads = LineTime()
        """The time in which tensors waited to be sent."""
        self.downloads = DownloadTime()
        """The time in which a tensor had partly arrived."""

    def add_upload(self, peer: str, nbytes: int, began: float, ended: float) -> None:
        """Add an interval in which this many bytes of tensors waited to be sent to a peer."""
        self.add(began, ended)
        self.uploads.add_transfer(peer, nbytes, began, ended)

    def add_download(self, peer: str, nbytes: int, began: float, ended: float) -> None:
        """Add an interval in which this many bytes of a tensor arrived from a peer."""
        self.add(began, ended)
        self.downloads.add_transfer(peer, nbytes, began, ended)


class SentCounter:
    """Counts frame bytes by traffic class, and by boundary for messages that have one."""

    def __init__(self) -> None:
        self._by_class: Counter[TrafficClass] = Counter()
        self._boundary: Counter[int] = Counter()

    def add(self, frame: Frame, message: object) -> None:
        """Count a frame that was accepted for sending."""
        self._by_class[frame.kind.traffic] += frame.nbytes
        boundary = getattr(message, "boundary", None)
        if isinstance(boundary, int):
            self._boundary[boundary] += frame.nbytes

    def snapshot(self) -> SentBytes:
        """Return a copy of the counts."""
        return SentBytes(dict(self._by_class), dict(self._boundary))
