"""One direction between two ranks: a socket for control messages, and a carrier (NCCL, Gloo or a copy) for tensors.

A control message, called a *word* here, is a list of plain values. The socket also shows at once that the peer has
died, which NCCL does not. Carriers have no deadlines, so the channel adds them: `RankLinks` makes its calls inside
`within`, and its watchdog thread calls `check`, which closes an overdue channel and so aborts the carrier.
"""

from __future__ import annotations

import logging
import math
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import msgpack
import torch.distributed as dist

from actors.interface.errors import reason
from actors.shards.direct.carriers import Carrier

log = logging.getLogger("tessera.shards")
ABORT_S = 20.0
"""An abort that takes longer hangs. The GPU may then be blocked for good, so the process ends."""
MAX_WORD_BYTES = 16 << 20
RENDEZVOUS_POLL_S = 0.002


class ChannelError(Exception):
    """The channel is closed, and nothing of its last transfer may be used."""


def end_process() -> None:
    """End this shard, whose participant then builds a new one."""
    log.error("A transfer could not be aborted within %.0f s, so this shard ends.", ABORT_S)
    os._exit(1)


class Channel:
    """A connection to one rank, with deadlines. One thread uses it, but any thread may call `check` and `close`.

    Args:
        connection: to the other rank.
        on_stuck: called if an abort hangs.
    """

    def __init__(self, connection: socket.socket, on_stuck: Callable[[], None] = end_process) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(None)
        self._connection = connection
        self._on_stuck = on_stuck
        self._words = msgpack.Unpacker(max_buffer_size=MAX_WORD_BYTES)
        self._lock = threading.Lock()
        self._carrier: Carrier | None = None
        self._due = math.inf
        self._awaited = ""
        self._is_carrying = False
        self._aborted = threading.Event()
        self.why_closed = ""

    # Words

    def write(self, *word: object) -> None:
        """Send plain values."""
        self._connection.sendall(msgpack.packb(word))

    def read(self) -> list[Any]:
        """Return the peer's next word."""
        while (word := self._poll(None)) is None:
            pass
        return word

    def _poll(self, seconds: float | None) -> list[Any] | None:
        word: list[Any] | None = next(self._words, None)
        if word is None and (seconds is None or self._is_readable(seconds)):
            if not (data := self._connection.recv(1 << 16)):
                raise ConnectionError("the peer has closed the connection")
            self._words.feed(data)
            word = next(self._words, None)
        return word

    def _is_readable(self, seconds: float) -> bool:
        poller = select.poll()  # `select` fails for a descriptor above 1023
        poller.register(self._connection, select.POLLIN)
        return bool(poller.poll(1000 * seconds))

    # Tensors

    def form(self, make: Callable[[Any], Carrier], test: Callable[[Carrier], None], seconds: float) -> None:
        """Make the carrier together with the peer, and test it. Call it `within` a deadline of `seconds`.

        `make` gets a key-value store for torch's rendezvous. Each rank has its own store, and this loop copies new keys
        over the socket until both sides have sent an empty word, which means "done". A common store would be a further
        open port, and its clients would hang when its process freezes.
        """
        stores: Any = dist
        store = stores.HashStore()
        store.set_timeout(timedelta(seconds=seconds))
        formed: Future[None] = Future()
        threading.Thread(target=self._make, args=(make, store, test, formed), name="link-form", daemon=True).start()
        copied: set[str] = set()
        has_sent_done = False
        is_peer_done = False
        while not (has_sent_done and is_peer_done):
            is_done = formed.done()
            for key in set(store.list_keys()) - copied:
                copied.add(key)
                self.write(key, store.get(key))
            if is_done and not has_sent_done:
                formed.result()
                self.write()
                has_sent_done = True
            if is_peer_done:  # stop reading: the peer's next word is no longer about the store
                with suppress(TimeoutError):
                    formed.exception(RENDEZVOUS_POLL_S)
                self._raise_if_closed()
            elif (word := self._poll(RENDEZVOUS_POLL_S)) is not None:
                is_peer_done = not word
                if word:
                    copied.add(word[0])
                    store.set(*word)

    def _make(
        self, make: Callable[[Any], Carrier], store: Any, test: Callable[[Carrier], None], formed: Future[None]
    ) -> None:
        try:
            carrier = make(store)
            self.use(carrier)
            test(carrier)
        except Exception as error:  # `form` raises it
            formed.set_exception(error)
        else:
            formed.set_result(None)

    def use(self, carrier: Carrier) -> None:
        """Take a carrier, which `close` aborts."""
        with self._lock:
            if not self.why_closed:
                self._carrier = carrier
                return
        carrier.abort()
        raise ChannelError(self.why_closed)

    @contextmanager
    def carrying(self) -> Iterator[Carrier]:
        """Return the carrier for one transfer. Meanwhile nobody reads the socket, so `check` watches it."""
        self._raise_if_closed()
        assert self._carrier is not None
        self._is_carrying = True
        try:
            yield self._carrier
        finally:
            self._is_carrying = False
        self._raise_if_closed()  # an aborted call may report no error

    # Deadlines and the end

    @contextmanager
    def within(self, seconds: float, awaited: str) -> Iterator[None]:
        """Give the calls inside a deadline. `awaited` names them in the error, with a phrase such as "a transfer".

        Any error closes the channel, and is raised as a ChannelError once the carrier no longer writes to any tensor.
        """
        self._awaited = f"{awaited} has not ended within {seconds:.0f} s"
        self._due = time.monotonic() + seconds
        try:
            yield
        except Exception as error:  # torch's backends raise many kinds
            self.close(reason(error).splitlines()[0])
            self._aborted.wait(2 * ABORT_S)
            raise ChannelError(self.why_closed) from error
        finally:
            self._due = math.inf

    def check(self, stalled_s: float = 0.0) -> None:
        """Close the channel if it is overdue, or if its peer has gone during a transfer.

        stalled_s: how long this process itself was stalled. The deadline moves by as much, as the peer is not to blame.
        """
        self._due += stalled_s
        if time.monotonic() > self._due:
            self.close(self._awaited)
        elif self._is_carrying and self.has_lost_peer:
            self.close("the peer has closed the connection")

    @property
    def has_lost_peer(self) -> bool:
        """Whether the socket has reached its end."""
        try:
            return not self._connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        except OSError:
            return True

    def _raise_if_closed(self) -> None:
        if self.why_closed:
            raise ChannelError(self.why_closed)

    def close(self, why: str) -> None:
        """End all calls, and return at once.

        Each carrier is aborted exactly once, in a thread of its own. A second abort would corrupt memory, and aborts
        that follow each other can deadlock, since each may wait for the whole device.
        """
        with self._lock:
            if self.why_closed:
                return
            self.why_closed = why
        with suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)
        threading.Thread(target=self._abort, name="link-abort", daemon=True).start()

    def _abort(self) -> None:
        if self._carrier is not None:
            self._carrier.refuse_calls()
        stuck = threading.Timer(ABORT_S, self._on_stuck)
        stuck.daemon = True
        stuck.start()
        if self._carrier is not None:
            self._carrier.abort()  # if that raises, its kernels may still run, and the timer ends the process
        stuck.cancel()
        self._aborted.set()

    def release(self) -> None:
        """Close the channel and free its socket. Only the thread that uses it may call this."""
        self.close("it is not needed any more")
        self._connection.close()
