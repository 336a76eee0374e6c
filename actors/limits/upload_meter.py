"""Counts and paces checkpoint uploads, so that a participant stays within its owner's limits of traffic.

Shards upload to the store from their own processes, outside the mesh's links. So an `UploadMeter` keeps its count in a
file. The participant's control process follows that file in `share_uplink`, and deducts the bytes from its links'
rate.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import inspect
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from actors.limits.config import LimitsConfig
from actors.transport.emulation.shaping import OVERHEAD

PIECE_S = 0.02
"""This many seconds of an upload are sent at once. More would delay the other traffic of a home; less costs timers."""
MIN_PIECE = 1 << 10
MAX_PIECE = 1 << 20
_COUNT_BYTES = 8
_METER: ContextVar[UploadMeter | None] = ContextVar("meter", default=None)
"""All stores of a process share one client. fsspec carries the caller's context into that client's event loop."""


class UploadMeter:
    """Counts uploaded bytes and limits their rate. All threads that use one meter share that rate.

    Args:
        path: of the file with the count.
        bytes_per_s: the highest rate, or 0 for none.
        clock: returns seconds.
    """

    def __init__(self, path: Path, bytes_per_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._path = path
        self.bytes_per_s = bytes_per_s
        self._clock = clock
        self.piece_bytes = int(min(MAX_PIECE, max(MIN_PIECE, bytes_per_s * PIECE_S))) if bytes_per_s else MAX_PIECE
        self._lock = threading.Lock()
        self._free_at = 0.0
        """The time at which all bytes counted so far will have been sent at the allowed rate."""
        self._total = 0

    def share(self, fraction: float) -> UploadMeter:
        """Return a meter with this fraction of the rate and the same count, for one of several processes."""
        return UploadMeter(self._path, self.bytes_per_s * fraction, self._clock)

    @contextlib.contextmanager
    def writing(self, fs: Any, nbytes: int) -> Iterator[None]:
        """Count and pace a file that this thread writes with an fsspec file system, including repeated requests."""
        if "s3" in fs.protocol:
            for name in ("PutObject", "UploadPart"):
                fs.s3.meta.events.register(f"before-send.s3.{name}", _pace_request, unique_id=f"tessera-{name}")
        else:  # other clients send a file at once, so only the average rate is kept
            time.sleep(self.spend(nbytes))
        token = _METER.set(self)
        try:
            yield
        finally:
            _METER.reset(token)

    def spend(self, nbytes: int) -> float:
        """Count bytes, and return the seconds to wait before they are sent."""
        with self._lock:
            self._add(nbytes)
            if not self.bytes_per_s:
                return 0.0
            now = self._clock()
            self._free_at = max(now - PIECE_S, self._free_at) + nbytes / self.bytes_per_s  # a timer may be late
            return max(0.0, self._free_at - now)

    def total(self) -> int:
        """Return the bytes that all meters with this file have counted."""
        with self._lock:
            self._add(0)
            return self._total

    def _add(self, nbytes: int) -> None:
        """Add to the count in the shared file, under a file lock, and refresh the total."""
        with contextlib.suppress(OSError):  # the folder is deleted when the run ends
            handle = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                with contextlib.suppress(OSError):  # not every file system has locks
                    fcntl.flock(handle, fcntl.LOCK_EX)
                self._total = max(self._total, int.from_bytes(os.pread(handle, _COUNT_BYTES, 0))) + nbytes
                if nbytes:
                    os.pwrite(handle, self._total.to_bytes(_COUNT_BYTES), 0)
            finally:
                os.close(handle)


def _pace_request(request: Any, **_: object) -> None:
    """Wrap an S3 request's body so that it is paced. The request is signed by now, so only the connection reads it."""
    if (meter := _METER.get()) is not None and hasattr(request.body, "read"):
        request.body = _PacedBody(request.body, meter)


@dataclass
class _PacedBody:
    stream: Any
    meter: UploadMeter

    def seek(self, position: int) -> None:
        """Rewind the body, as botocore does before it retries a request."""
        self.stream.seek(position)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while True:
            read = self.stream.read(self.meter.piece_bytes)
            piece = await read if inspect.isawaitable(read) else read  # a body with a trailing checksum is asynchronous
            if not piece:
                return
            await asyncio.sleep(self.meter.spend(len(piece)))
            yield piece


# The rest of this file divides a participant's upload bandwidth between checkpoints and links.

STORE_SHARE = 0.75
"""A checkpoint takes at most this part of the participant's own rate, so that steps and votes go on meanwhile."""
LOOK_S = 0.05
MAX_BACKLOG_S = 0.2
"""If this process was held up for longer, its links have sent nothing in that time, and need not make up for it."""


def upload_meter(limits: LimitsConfig, relay_mbps: float, folder: str) -> UploadMeter | None:
    """Return the meter of the participant that has this folder, or None if its traffic has no limit."""
    if not (folder and (limits.up_mbps or limits.gb_per_day)):
        return None
    own_mbps, _ = limits.divide_uplink(relay_mbps)
    # 1 Mbit/s is 125e3 bytes per second.
    return UploadMeter(Path(folder) / "uploaded-bytes", STORE_SHARE * own_mbps * 125e3 / OVERHEAD)


async def share_uplink(meter: UploadMeter, charge: Callable[[int], None]) -> None:
    """Take what the shards upload from the rate of the links, by calling `charge`. Runs until it is cancelled."""
    seen = meter.total()
    while True:
        await asyncio.sleep(LOOK_S)
        before = seen
        seen = meter.total()
        if seen > before:
            charge(min(seen - before, int(MAX_BACKLOG_S * meter.bytes_per_s) + meter.piece_bytes))
