"""Runs the readers of PDF and Word in a child process, under limits of time and memory.

A file of two kilobytes can make their libraries take all memory, or abort the process. One child serves all documents
of this process, so that a folder of them pays for one start. It ends when its input closes.

A document that is blamed for a failure is left out, and the corpus is cached without it. So it is blamed only for what
happens after the child has said that it is ready, and never for a failure of the machine.
"""

from __future__ import annotations

import atexit
import contextlib
import errno
import importlib
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, BinaryIO

import psutil

from orchestrator.data.errors import BadDocumentError, DataError

MAX_MEMORY = 1536 * 2**20
MAX_SECONDS = 120.0
"""Of processor time, so that a busy machine takes the same files as an idle one."""
MAX_TEXT = 32 * 2**20
"""Characters of one document, which are about 10,000 pages."""
_MAX_WAIT_S = 1200.0
"""A child that gets no processor time, or hangs without computing, is given up after this time."""
_POLL_S = 0.05
_READY = b"+"
_DONE = b"."
_FAILED = b"!"
"""What the child writes. The reason follows the last one."""
_MAX_REASON = 400

Reader = Callable[[BinaryIO, str, Counter[str], int], str]
"""A function of a module: (file, its path, what was removed, a limit of its own) -> the text."""


class _Child:
    """The child process, which is started on first use and after a failure."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._parent = 0

    def ask(self, request: bytes) -> str:
        """Send a request and wait. Return which limit the document has passed, or nothing.

        Raises OSError, SubprocessError or an error of psutil if the child fails for another reason.
        """
        process = self._running()
        assert process.stdin is not None
        is_done = False
        try:
            process.stdin.write(request + b"\n")
            passed = _passed_limit(process)
            is_done = not passed
            return passed
        finally:
            if not is_done:
                self.end()

    def end(self) -> None:
        """Kill the child, if this process has started one."""
        process = self._process
        self._process = None
        if process is not None and self._parent == os.getpid():
            with process:
                process.kill()

    def _running(self) -> subprocess.Popen[bytes]:
        if self._process is None or self._parent != os.getpid() or self._process.poll() is not None:
            self.end()
            self._parent = os.getpid()
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, str(MAX_MEMORY)],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                # Each thread of NumPy, which the libraries may import, would reserve a part of the memory.
                env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "OPENBLAS_NUM_THREADS": "1"},
            )
            atexit.unregister(self.end)
            atexit.register(self.end)
        return self._process


_CHILD = _Child()


def _passed_limit(process: subprocess.Popen[bytes]) -> str:
    """Watch the child while it answers a request; see `_Child.ask`."""
    assert process.stdout is not None
    watched = psutil.Process(process.pid)
    answers = select.poll()
    answers.register(process.stdout, select.POLLIN)
    if not answers.poll(1000 * _MAX_WAIT_S) or _message_of(process) != _READY:
        raise ChildProcessError("it did not start")
    too_large = f"is damaged, or needs more than the {MAX_MEMORY >> 20:,} MiB that are the limit"
    most_seconds = MAX_SECONDS
    with contextlib.suppress(psutil.Error):  # it has just ended, which the next poll shows
        most_seconds += sum(watched.cpu_times()[:2])
    deadline = time.monotonic() + _MAX_WAIT_S
    while not answers.poll(1000 * _POLL_S):
        with contextlib.suppress(psutil.Error):
            if watched.memory_info().rss > MAX_MEMORY:
                return too_large
            if sum(watched.cpu_times()[:2]) > most_seconds:
                return f"takes more than {MAX_SECONDS:g} s to read, which is the limit"
        if time.monotonic() > deadline:
            raise ChildProcessError(f"it did not answer within {_MAX_WAIT_S:g} s")
    if _message_of(process) == _DONE:
        return ""
    ended_by = -process.wait(_MAX_WAIT_S)
    if ended_by in (signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        raise ChildProcessError(f"it was ended from outside, by {signal.Signals(ended_by).name}")
    return too_large


def _message_of(process: subprocess.Popen[bytes]) -> bytes:
    """Return what the child has written; nothing if it has ended. Raises ChildProcessError with the child's reason."""
    assert process.stdout is not None
    written = process.stdout.read(1)
    if written == _FAILED:
        raise ChildProcessError(process.stdout.read(_MAX_REASON).decode(errors="replace"))
    return written


def library(name: str, path: str, kind: str) -> Any:
    """Import a library of the extra `documents`. Raises DataError, which says what to install."""
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise DataError(
            f"{path} is {kind}, which needs the extra `documents`: pip install pypdfium2 mammoth."
        ) from error


def read_isolated(reader: Reader, package: str, file: BinaryIO, path: str, removed: Counter[str], limit: int) -> str:
    """Return what a reader, which uses `package`, returns in the child process.

    Raises BadDocumentError, or a plain DataError if the failure is not the document's.
    """
    with tempfile.TemporaryDirectory(prefix="tessera-document-") as folder:
        file.seek(0)
        with Path(folder, "document").open("wb") as copy:
            shutil.copyfileobj(file, copy)
        request = json.dumps([reader.__module__, reader.__name__, package, folder, path, limit, MAX_TEXT]).encode()
        try:
            with _CHILD.lock:
                passed = _CHILD.ask(request)
        except (OSError, subprocess.SubprocessError, psutil.Error) as error:
            raise DataError(
                f"{path} cannot be read, because the process that reads documents has failed ({error}); check the "
                f"free memory, the room in {tempfile.gettempdir()} and the installation, and try again."
            ) from error
        if passed:
            raise BadDocumentError(f"{path} {passed}; save its text as a text file, or leave it out.")
        answer = json.loads(Path(folder, "answer").read_bytes())
    if "error" in answer:
        raise BadDocumentError(answer["error"])
    removed.update(answer["removed"])
    return str(answer["text"])


def _answer(reader: Reader, folder: str, path: str, limit: int, max_text: int) -> dict[str, object]:
    removed: Counter[str] = Counter()
    try:
        with Path(folder, "document").open("rb") as file:
            text = reader(file, path, removed, limit)
    except DataError as error:
        return {"error": str(error)}
    if len(text) > max_text:
        return {
            "error": f"{path} has more than {max_text / 2**20:g} million characters, which is the limit; divide it."
        }
    return {"text": text, "removed": removed}


def _limit(memory: int) -> None:
    """Limit this process. Where a system has no such limits, the parent's look at it has to do."""
    import resource  # Windows has none, and the command must start there to say so

    for kind, most in ((resource.RLIMIT_CORE, 0), (resource.RLIMIT_AS, memory)):
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(kind, (most, most))
    with contextlib.suppress(ValueError, OSError):  # for a parent that is killed meanwhile
        seconds = int(time.process_time() + 2 * MAX_SECONDS)
        resource.setrlimit(resource.RLIMIT_CPU, (seconds, resource.getrlimit(resource.RLIMIT_CPU)[1]))


def _serve(memory: int) -> None:
    """Answer requests until the input closes. Any other error ends the process, which the parent reports."""
    parent = os.dup(1)
    os.dup2(2, 1)  # a library may print
    for line in sys.stdin.buffer:
        module, name, package, folder, path, limit, max_text = json.loads(line)
        try:
            reader = getattr(importlib.import_module(module), name)
            importlib.import_module(package)
            _limit(memory)
            os.write(parent, _READY)
            Path(folder, "answer").write_text(json.dumps(_answer(reader, folder, path, limit, max_text)))
        except (ImportError, OSError) as error:
            if not (isinstance(error, OSError) and error.errno == errno.ENOMEM):  # that is the limit of memory
                reason = " ".join(f"{type(error).__name__}: {error}".split())
                os.write(parent, _FAILED + reason.encode(errors="replace")[:_MAX_REASON])
            raise
        os.write(parent, _DONE)


if __name__ == "__main__":
    _serve(int(sys.argv[1]))
