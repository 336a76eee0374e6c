"""One rank's direct links: it serves its offers to other ranks, and pulls theirs.

An *offer* is a tensor that a rank has published under a key (`offers.py`). A *channel* is a connection for one
direction between two ranks (`channel.py`). Each channel has its own thread at both ends, and a watchdog thread
enforces the deadlines. A channel has a *reader*, who connects and asks, and a *server*, who answers one request
after the other:

    reader                                   server
    pull, key, start, stop, patience   ->
                                       <-    whether it has the offer
    receives                           <=    sends
                                       <-    whether the offer is still the same

Two rarer requests serve a newcomer that pulls a stage's state (`loans.py`): `about` returns an offer's description, and
`waive` counts elements as sent that the reader has got from another replica.
"""

from __future__ import annotations

import hmac
import math
import socket
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor

from actors.shards.direct import carriers
from actors.shards.direct.carriers import RECEIVER, SENDER, Carrier
from actors.shards.direct.channel import Channel, ChannelError, end_process
from actors.shards.direct.offers import Key, Offer, Offers
from actors.steps.shared.endpoints import Endpoint
from actors.transport.connections.address import join_address, split_address
from sharding.accelerators import accelerator
from sharding.engine.host_copies import moved
from sharding.parallel.local_ranks import calm_gloo_threads

FORM_TIMEOUTS = 6.0
"""A channel has this many times a transfer's deadline to form. NCCL's first start in a process takes seconds."""
WATCH_S = 0.1
"""How often the watchdog checks the channels."""
PATIENCE_S = 0.05
"""A server waits this long for an offer that is about to come. The reader then asks again, unless it is aborted."""
MAX_UNKNOWN = 256
"""The most connections that have not shown the secret yet. Further ones are closed."""
TEST_VALUES = 1 << 16

# A pull has pieces, each with its own deadline. They grow while they are fast, since each costs a round trip.
SMALLEST_PIECE = 4 << 20
LARGEST_PIECE = 1 << 30
PIECE_S = 0.1


class TransferError(ValueError):
    """A pull has failed, and nothing that it has written may be used.

    Args:
        peer: the id of the participant whose link is broken; empty if the link works, and the tensor is not offered or
            the pull was aborted.
    """

    def __init__(self, why: str, peer: str = "") -> None:
        super().__init__(why)
        self.peer = peer


@dataclass(frozen=True)
class RankSettings:
    """What a rank needs for its links."""

    host: str
    """Its node's address in the cluster's network."""
    secret: bytes
    """Readers have to show it. They get it over the encrypted links."""
    peer_id: str
    device: str
    timeout_s: float
    """The deadline for a piece of a transfer."""
    gloo_interfaces: str = ""
    """The user's GLOO_SOCKET_IFNAME."""


@dataclass
class _Reader:
    """Pulls from one rank of a peer, in one thread."""

    thread: ThreadPoolExecutor
    channel: Channel | None = None
    piece_bytes: int = SMALLEST_PIECE
    failures: int = 0
    last_failure: str = ""


@dataclass
class _Peer:
    endpoint: Endpoint
    readers: dict[int, _Reader] = field(default_factory=dict)


class RankLinks:
    """Listens for readers of this rank's offers, and pulls from the ranks of peers.

    Any thread may call the methods. Make it in the thread that has selected the device. That raises OSError on failure.

    Args:
        settings: of this rank.
        on_stuck: called if an abort hangs.
    """

    def __init__(self, settings: RankSettings, on_stuck: Callable[[], None] = end_process) -> None:
        self._settings = settings
        self._on_stuck = on_stuck
        self.device = settings.device
        self.peer_id = settings.peer_id
        self._accelerator = accelerator(settings.device)
        self._index = self._accelerator.selected()
        self._gpu = self._accelerator.identity()
        self.offers = Offers()
        self._lock = threading.Lock()
        self._peers: dict[str, _Peer] = {}
        self._channels: dict[Channel, str] = {}
        """Each open channel -> the id of its peer. The id is empty until a connecting reader has shown the secret."""
        self._ended = threading.Event()
        family = socket.AF_INET6 if ":" in settings.host else socket.AF_INET
        self._listener = socket.create_server((settings.host, 0), family=family)
        self.address = join_address(settings.host, self._listener.getsockname()[1])
        threading.Thread(target=self._accept, name="link-accept", daemon=True).start()
        threading.Thread(target=self._watch, name="link-watch", daemon=True).start()

    # Peers

    def open(self, peer: str, endpoint: Endpoint, ranks: Iterable[int]) -> list[Future[None]]:
        """Form the channels from these ranks of a peer. Those from its other ranks form when they are first needed."""
        if (known := self._peers.get(peer)) is not None and known.endpoint != endpoint:
            self._stop_reading(peer, "the peer has new shards")
        with self._lock:
            self._peers.setdefault(peer, _Peer(endpoint))
        return [self._submit(peer, rank, lambda reader, channel: None) for rank in ranks]

    def endpoint_of(self, peer: str) -> Endpoint:
        """Return a peer's ranks. Raises TransferError if its link is not open."""
        if (known := self._peers.get(peer)) is None:
            raise TransferError("the link is closed", peer)
        return known.endpoint

    def close(self, peer: str) -> None:
        """Abort all transfers from and to a peer."""
        why = "the peer cannot be reached"
        self._stop_reading(peer, why)
        for channel, other in self._channels.copy().items():
            if other == peer:
                channel.close(why)

    def _stop_reading(self, peer: str, why: str) -> None:
        with self._lock:
            if (known := self._peers.pop(peer, None)) is None:
                return
        for reader in known.readers.values():
            if (channel := reader.channel) is not None:
                channel.close(why)
            reader.thread.submit(self._drop_channel, reader)
            reader.thread.shutdown(wait=False)

    def end(self) -> None:
        """Close all links, and stop listening."""
        self._ended.set()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for peer in {*self._peers, *self._channels.copy().values()}:
            self.close(peer)

    # Reading

    def pull(
        self, peer: str, rank: int, key: Key, start: int, target: Tensor, is_wanted: Callable[[], bool] | None = None
    ) -> Future[None]:
        """Fill a contiguous tensor with the elements of an offer from `start` on. The future raises TransferError.

        Nothing writes to the tensor once the future is done.

        is_wanted: if it is given, the offer is awaited, and the pull goes on for as long as this returns True.
        """
        return self._submit(peer, rank, partial(self._pull, key, start, target.view(-1), is_wanted))

    def about(self, peer: str, rank: int, key: Key) -> Any:
        """Return `Offer.about` of a peer's offer. Raises TransferError."""

        def ask(reader: _Reader, channel: Channel) -> Any:
            with channel.within(self._settings.timeout_s, "a request"):
                channel.write("about", key)
                (description,) = channel.read()
            if description is None:
                raise TransferError("it is not offered any more")
            return description

        return self._submit(peer, rank, ask).result()

    def waive(self, peer: str, rank: int, key: Key, count: int) -> Future[None]:
        """Tell a peer that this many elements of its offer have come from elsewhere, so that they count as sent."""

        def tell(reader: _Reader, channel: Channel) -> None:
            with channel.within(self._settings.timeout_s, "a request"):
                channel.write("waive", key, count)

        return self._submit(peer, rank, tell)

    def _submit[T](self, peer: str, rank: int, work: Callable[[_Reader, Channel], T]) -> Future[T]:
        """Run `work` in the thread that reads from one rank of a peer, and return its future."""
        with self._lock:
            if (known := self._peers.get(peer)) is not None:
                if rank not in known.readers:
                    known.readers[rank] = _Reader(ThreadPoolExecutor(1, "link-read", self._begin_thread))
                reader = known.readers[rank]
                return reader.thread.submit(self._read, peer, known, rank, reader.failures, work)
        failed: Future[T] = Future()
        failed.set_exception(TransferError("the link is closed", peer))
        return failed

    def _begin_thread(self) -> None:
        self._accelerator.use_own_stream(self._index)

    def _read[T](self, peer: str, known: _Peer, rank: int, failures: int, work: Callable[[_Reader, Channel], T]) -> T:
        """Run `work` on the channel, connecting first if needed. `failures` is the reader's count at submission."""
        reader = known.readers[rank]
        if reader.failures > failures:  # fail at once, or each request queued behind a failure would time out in turn
            raise TransferError(reader.last_failure, peer)
        try:
            channel = reader.channel
            if channel is None or channel.why_closed or channel.has_lost_peer:
                self._drop_channel(reader)
                channel = self._connect(peer, known, rank)
            return work(reader, channel)
        except (ChannelError, OSError) as error:
            reader.failures += 1
            reader.last_failure = str(error)
            raise TransferError(str(error), peer) from error

    def _drop_channel(self, reader: _Reader) -> None:
        if reader.channel is not None:
            self._release(reader.channel)
            reader.channel = None

    def _release(self, channel: Channel) -> None:
        self._channels.pop(channel, None)
        channel.release()

    def _connect(self, peer: str, known: _Peer, rank: int) -> Channel:
        settings = self._settings
        if self._peers.get(peer) is not known:
            raise ChannelError("the link is closed")
        connection = socket.create_connection(split_address(known.endpoint.addresses[rank]), settings.timeout_s)
        channel = known.readers[rank].channel = Channel(connection, self._on_stuck)
        self._channels[channel] = peer
        if self._peers.get(peer) is not known:  # the link was closed meanwhile, by a thread that missed this channel
            channel.close("the link is closed")
        with channel.within(settings.timeout_s, "the greeting"):
            channel.write(known.endpoint.secret, settings.peer_id, self._gpu)
            (gpu,) = channel.read()
        self._form(channel, RECEIVER, gpu)
        return channel

    def _pull(
        self,
        key: Key,
        start: int,
        target: Tensor,
        is_wanted: Callable[[], bool] | None,
        reader: _Reader,
        channel: Channel,
    ) -> None:
        """Fill `target` piece by piece. Ask for a piece again if its offer has changed, or is still awaited."""
        done = 0
        while done < len(target):
            if is_wanted is not None and not is_wanted():
                raise TransferError("the transfer was aborted")
            piece = target[done : done + reader.piece_bytes // target.itemsize]
            began = time.monotonic()
            with channel.within(self._settings.timeout_s, "a transfer"):
                channel.write("pull", key, start + done, start + done + len(piece), PATIENCE_S if is_wanted else 0.0)
                (is_offered,) = channel.read()
                is_intact = False
                if is_offered:
                    with channel.carrying() as carrier:
                        carrier.receive(piece.view(torch.uint8))
                    (is_intact,) = channel.read()
            if not is_offered and is_wanted is None:
                raise TransferError("it is not offered any more")
            if is_intact:
                done += len(piece)
                # Size the next piece to take `PIECE_S` at the measured bandwidth, but grow at most fourfold.
                fitting = min(4 * reader.piece_bytes, piece.nbytes * PIECE_S / (time.monotonic() - began))
                if piece.nbytes >= SMALLEST_PIECE:
                    reader.piece_bytes = min(max(int(fitting), SMALLEST_PIECE), LARGEST_PIECE)

    # Forming

    def _form(self, channel: Channel, rank: int, peers_gpu: str) -> None:
        """Give a channel its carrier, and test it. `rank` is SENDER or RECEIVER."""
        seconds = FORM_TIMEOUTS * self._settings.timeout_s
        with channel.within(seconds, "forming the link"):
            if self._gpu and self._gpu == peers_gpu:
                channel.use(carriers.SharedGpuCarrier(channel.write, channel.read))
                with channel.carrying() as carrier:
                    self._test(rank, carrier)
            else:
                channel.form(partial(self._carrier, rank), partial(self._test, rank), seconds)

    def _carrier(self, rank: int, store: Any) -> Carrier:
        self._begin_thread()
        if self._accelerator.collectives == "nccl":
            return carriers.NcclCarrier(store, rank)
        with self._lock:
            interface = self._gloo_interface
        return carriers.GlooCarrier(store, rank, interface)

    @cached_property
    def _gloo_interface(self) -> Any:
        """The Gloo device that all channels share, since each device has a thread that wakes 100 times a second."""
        interface = carriers.gloo_interface(self._settings.host, self._settings.gloo_interfaces)
        calm_gloo_threads()
        return interface

    def _test(self, rank: int, carrier: Carrier) -> None:
        """Transfer known values and compare them, since some networks connect and then deliver nothing or garbage."""
        expected = torch.arange(TEST_VALUES, dtype=torch.int32, device=self.device)
        if rank == SENDER:
            self._accelerator.wait_for_stream()
            carrier.send(expected.view(torch.uint8))
            return
        arrived = torch.zeros_like(expected)
        carrier.receive(arrived.view(torch.uint8))
        if not torch.equal(arrived, expected):
            raise ChannelError("its test has delivered wrong values")

    # Serving

    def _accept(self) -> None:
        while not self._ended.is_set():
            try:
                connection, _ = self._listener.accept()
            except OSError:  # the end, or no descriptor is free
                self._ended.wait(WATCH_S)
                continue
            if sum(not peer for peer in self._channels.copy().values()) >= MAX_UNKNOWN:
                connection.close()
                continue
            channel = Channel(connection, self._on_stuck)
            self._channels[channel] = ""
            threading.Thread(target=self._serve, args=(channel,), name="link-serve", daemon=True).start()

    def _serve(self, channel: Channel) -> None:
        """Answer one reader until its channel closes. The reader reports any failure, so nothing is reported here."""
        settings = self._settings
        with suppress(ChannelError):
            with channel.within(settings.timeout_s, "the greeting"):
                secret, peer, gpu = channel.read()
                if not hmac.compare_digest(secret, settings.secret):
                    raise ChannelError("the reader lacks the secret")
                self._channels[channel] = peer
                channel.write(self._gpu)
            self._begin_thread()
            self._form(channel, SENDER, gpu)
            while True:
                with channel.within(math.inf, "the wait for a request"):
                    kind, key, *arguments = channel.read()
                with channel.within(settings.timeout_s, "a transfer"):
                    if kind == "pull":
                        self._send(channel, tuple(key), *arguments)
                    elif kind == "waive":
                        self._count_as_sent(self.offers.get(tuple(key)), *arguments)
                    else:
                        offer = self.offers.get(tuple(key))
                        channel.write(None if offer is None else offer.about)
        self._release(channel)

    def _count_as_sent(self, offer: Offer | None, count: int) -> None:
        if offer is not None:
            with self._lock:
                offer.sent += count

    def _send(self, channel: Channel, key: Key, start: int, stop: int, patience_s: float) -> None:
        """Send a range of an offer, and then whether the offer has stayed the same during the transfer."""
        offer = self.offers.get(key, patience_s)
        if offer is None or not 0 <= start < stop <= len(offer.values):
            channel.write(False)
            return
        offer.wait()
        piece = moved(offer.values[start:stop], self.device)
        self._accelerator.wait_for_stream()
        channel.write(True)
        with channel.carrying() as carrier:
            carrier.send(piece.view(torch.uint8))
        is_intact = self.offers.get(key) is offer
        self._count_as_sent(offer, stop - start)
        channel.write(is_intact)

    def _watch(self) -> None:
        """Check all channels' deadlines regularly, and extend them if this process itself has been stalled."""
        checked_at = time.monotonic()
        while not self._ended.wait(WATCH_S):
            now = time.monotonic()
            stalled_s = max(0.0, now - checked_at - 10 * WATCH_S)
            checked_at = now
            for channel in self._channels.copy():
                channel.check(stalled_s)


def wait_for_all(pulls: list[Future[None]]) -> None:
    """Return when none of these pulls writes any more, and raise the first error, if any.

    An unexpected error or the TransferError of a broken link goes before one that names no peer.
    """
    wait(pulls)
    errors = [error for pull in pulls if (error := pull.exception()) is not None]
    if errors:
        raise max(errors, key=lambda error: not isinstance(error, TransferError) or bool(error.peer))
