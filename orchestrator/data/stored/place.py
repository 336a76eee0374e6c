"""Reads the files of stored token ids, on a disk or at a URL, with retries and a timeout, several at a time.

A `Place` is the folder of one source. It turns the store's failures into DataErrors that say what to do. Remote reads
run in daemon threads, so that one which hangs can be abandoned.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from http import HTTPStatus

from checkpoint.format.errors import StoreError
from checkpoint.storage.store import Store
from orchestrator.data.errors import DataError

READ_S = 60.0
"""The time limit for a read with its retries. Longer: a store that hangs is noticed later. Shorter: a busy one is given
up."""
SLOWEST_BYTES_PER_S = 1 << 16
"""Large reads get more time, by this rate."""
AT_ONCE = 16
"""The most concurrent reads for one microbatch. More hide more of the store's latency, and take more threads."""
_MAX_UNDER_WAY = 128
"""The most concurrent reads of one `Place`, including those that have timed out and still hang."""
_NETWORK_ERRORS = ("ConnectionError", "TimeoutError", "HTTPClientError", "ClientConnectionError", "TransportError")
"""The base classes of Python, botocore, aiohttp and httpx. They are named, since those packages may be missing."""


class NoAnswerError(DataError):
    """A store cannot be reached, reports a fault of its own, or has not answered by the deadline."""


def _is_outage(error: BaseException | None) -> bool:
    """Whether a failure, or one of its causes, is of the network or the server. Credentials would not help then."""
    while error is not None:
        response = getattr(error, "response", None)
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode") if isinstance(response, dict) else None
        status = status or getattr(error, "status", None)
        is_of_server = isinstance(status, int) and status >= HTTPStatus.INTERNAL_SERVER_ERROR
        if is_of_server or any(kind.__name__ in _NETWORK_ERRORS for kind in type(error).__mro__):
            return True
        error = error.__cause__
    return False


def in_background[R](work: Callable[[], R]) -> Future[R]:
    """Run `work` in a thread that, unlike those of an executor, does not keep the process from ending."""
    future: Future[R] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="tokens", daemon=True).start()
    return future


def side_by_side[T, R](read: Callable[[T], R], items: Sequence[T]) -> Iterator[R]:
    """Yield the result for each item, in order, with up to `AT_ONCE` under way."""
    for first in range(0, len(items), AT_ONCE):
        for future in [in_background(partial(read, item)) for item in items[first : first + AT_ONCE]]:
            yield future.result()


class Place:
    """The folder of a source.

    Args:
        store: the folder.
        source: its name, for messages.
    """

    def __init__(self, store: Store, source: str) -> None:
        self.store = store
        self.source = source
        self._under_way = threading.BoundedSemaphore(_MAX_UNDER_WAY)

    def __reduce__(self) -> tuple[type[Place], tuple[Store, str]]:
        """Pickle only the store and the name, for a task on another node. The semaphore belongs to this process."""
        return Place, (self.store, self.source)

    def whole(self, name: str, size: int) -> bytes:
        """Return a file of about this size. Raises DataError, and FileNotFoundError."""
        return self._fetch(name, None, None, size)

    def part(self, name: str, start: int, stop: int) -> bytes:
        """Return exactly these bytes of a file. Raises DataError."""
        try:
            content = self._fetch(name, start, stop, stop - start)
        except FileNotFoundError:
            raise self.damaged(name, "is missing") from None
        if len(content) > stop - start:
            raise DataError(
                f"data.source '{self.source}' is on a server that sends whole files when asked for a range; use one "
                "that supports range requests, or download the folder."
            )
        if len(content) < stop - start:
            raise self.damaged(name, "is cut short")
        return content

    def sizes(self) -> dict[str, int]:
        """Return the size of each file by its name; nothing if the folder cannot be listed in time."""
        if not self.store.is_local and {"http", "https"} & set(self.store.protocols):  # its pages state no sizes
            return {}
        try:
            return self.store.sizes() if self.store.is_local else in_background(self.store.sizes).result(READ_S)
        except StoreError, TimeoutError:
            return {}

    def damaged(self, name: str, how: str = "is damaged or was changed") -> DataError:
        """Return the error for a file that is not what it was."""
        return DataError(f"{name} of data.source '{self.source}' {how}; put the original back, or write it anew.")

    def _fetch(self, name: str, start: int | None, stop: int | None, size: int) -> bytes:
        seconds = READ_S + size / SLOWEST_BYTES_PER_S
        try:
            if self.store.is_local:
                return self.store.fetch(name, start, stop)
            if not self._under_way.acquire(timeout=seconds):
                raise TimeoutError
            future = in_background(lambda: self.store.fetch(name, start, stop))
            future.add_done_callback(lambda _: self._under_way.release())
            return future.result(seconds)
        except TimeoutError:
            raise NoAnswerError(self._unreadable(f"reading {name} got no answer in {seconds:.0f} s")) from None
        except StoreError as error:
            if not self.store.is_local and _is_outage(error):
                raise NoAnswerError(
                    f"data.source '{self.source}' cannot be read, because its server does not answer "
                    f"({str(error).rstrip('.')}); check the connection and the address, or try again later."
                ) from error
            raise DataError(self._unreadable(str(error).rstrip("."))) from error

    def _unreadable(self, why: str) -> str:
        return f"data.source '{self.source}' cannot be read ({why}); check the connection and the access rights."
