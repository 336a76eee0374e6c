"""Reads an engine's state while the engine computes."""

from __future__ import annotations

import contextlib
import tempfile
import threading
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator
from functools import cached_property, partial
from io import BufferedRandom
from pathlib import Path
from typing import Any

from checkpoint.format.tensor_entry import value_bytes
from sharding.plan.memory import COPIED_AT_ONCE

STALLED_S = 1.0
"""A reader that takes no tensor for this long is not waited for."""


class LiveTensors:
    """Tensors of an engine: read from it until it is about to change, then from copies.

    Args:
        live: the engine's tensors; read only here.
        lock: held by the thread that uses the engine.
        nbytes: of all tensors, if `detach` is to wait for the reader.
    """

    def __init__(self, live: Iterator[tuple[Any, Any]], lock: threading.Lock, nbytes: int = 0) -> None:
        self._live = live
        self._lock = threading.Condition(lock)
        self._unread = nbytes
        self._copies: deque[tuple[Any, Callable[[], Any]]] | None = None

    def __iter__(self) -> LiveTensors:
        return self

    def __next__(self) -> tuple[Any, Any]:
        if self._copies is None:
            with self._lock:
                if self._copies is None:
                    tensor_slice, values = next(self._live)
                    self._unread -= values.nbytes
                    self._lock.notify_all()
                    return tensor_slice, values.clone()
        copies = self._copies
        if not copies:
            raise StopIteration
        tensor_slice, read = copies.popleft()
        return tensor_slice, read()

    def detach(self, patience_s: float = 0.0, folder: Path | None = None) -> None:
        """Copy the tensors that were not read yet. The caller holds the lock and is about to change the engine.

        patience_s: how long the reader may go on first, while the copies would take much memory.
        folder: takes the copies that would.
        """
        deadline = time.monotonic() + patience_s
        while self._copies is None and self._unread > COPIED_AT_ONCE and (left := deadline - time.monotonic()) > 0:
            if not self._lock.wait(min(left, max(STALLED_S, patience_s / 5))):  # one tensor may be large
                break
        if self._copies is not None:
            return
        copies: deque[tuple[Any, Callable[[], Any]]] = deque()
        spill = _Spill(folder)
        for tensor_slice, values in self._live:
            copies.append((tensor_slice, spill.keep(values)))
        self._copies = copies

    def drop(self) -> None:
        """End the tensors, and free their copies, even if the reader is stuck. The caller holds the lock."""
        self._live = iter(())
        self._copies = deque()


class _Spill:
    """Keeps the first copies in memory, and the others in a file without a name."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self._kept = 0

    @cached_property
    def _file(self) -> BufferedRandom:
        file = tempfile.TemporaryFile(dir=self._folder)  # noqa: SIM115 - it lives as long as its copies
        weakref.finalize(self, file.close)
        return file

    def keep(self, values: Any) -> Callable[[], Any]:
        """Return a function that returns the present values."""
        self._kept += values.nbytes
        if self._folder is not None and self._kept > COPIED_AT_ONCE:
            with contextlib.suppress(OSError):  # with a full disk, the memory has to do
                start = self._file.tell()
                self._file.write(value_bytes(values))
                self._file.flush()
                return partial(self._read, start, values.new_empty(0), values.shape)
        copy = values.clone()
        return lambda: copy

    def _read(self, start: int, like: Any, shape: tuple[int, ...]) -> Any:
        values = like.new_empty(shape)
        self._file.seek(start)
        self._file.readinto(value_bytes(values))
        return values


# Lets a snapshot and a checkpoint of a single card share what they copy off it.
#
# Both read one tensor at a time, so that a small machine needs no memory for the whole state. A tensor is kept only
# until the other save under way has taken it.


class SharedReads:
    """Stands in for an engine's `named_state`. Its caller holds the engine's lock, also for each next tensor."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self._readers: Counter[str] = Counter()
        """For each tensor, the saves that have yet to take it."""
        self._kept: dict[str, tuple[Any, Any]] = {}

    def named_state(self, names: Collection[str] | None = None) -> Iterator[tuple[Any, Any]]:
        """Yield the tensors in `names`, or all, as the engine does."""
        wanted = [one.name for one in self._engine.state_inventory() if names is None or one.name in names]
        self._readers.update(wanted)
        return self._read(wanted)

    def _read(self, wanted: list[str]) -> Iterator[tuple[Any, Any]]:
        unread = set(wanted)
        live = self._engine.named_state(unread)  # it asks the set only when it comes to a tensor
        for name in wanted:
            tensor = self._kept.pop(name, None) or next(live)
            unread.remove(name)
            self._readers[name] -= 1
            if self._readers[name] > 0:
                self._kept[name] = tensor
            yield tensor

    def forget(self) -> None:
        """Call this before the state changes, once the saves under way have taken all their tensors."""
        self._readers.clear()
        self._kept.clear()
