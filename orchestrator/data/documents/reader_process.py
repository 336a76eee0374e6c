"""Runs the readers of PDF and Word in a child process, under limits of time and memory.

A file of two kilobytes can make their libraries take all memory, or abort the process. One child serves all documents
of this process, so that a folder of them pays for one start. It ends when its input closes.
"""

from __future__ import annotations

import atexit
import contextlib
import importlib
import json
import os
import select
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

import psutil

from orchestrator.data.errors import BadDocumentError, DataError

MAX_MEMORY = 1536 * 2**20
MAX_SECONDS = 120.0
"""Of processor time, so that a busy machine takes the same files as an idle one."""
MAX_TEXT = 32 * 2**20
"""Characters of one document, which are about 10,000 pages."""
_WAITED_FACTOR = 10
"""A child that hangs without computing is given up after this many times `MAX_SECONDS`."""
_POLL_S = 0.05

Reader = Callable[[BinaryIO, str, Counter[str], int], str]
"""A function of a module: (file, its path, what was removed, a limit of its own) -> the text."""


class _Child:
    """The child process, which is started on first use and after a failure."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._parent = 0

    def ask(self, request: bytes) -> str:
        """Send a request and wait. Return which limit the child has passed, or nothing. Raises OSError."""
        process = self._running()
        assert process.stdin is not None
        assert process.stdout is not None
        watched = psutil.Process(process.pid)
        most_seconds = sum(watched.cpu_times()[:2]) + MAX_SECONDS
        deadline = time.monotonic() + _WAITED_FACTOR * MAX_SECONDS
        answers = select.poll()
        answers.register(process.stdout, select.POLLIN)
        is_done = False
        try:
            process.stdin.write(request + b"\n")
            while not answers.poll(1000 * _POLL_S):
                with contextlib.suppress(psutil.Error):  # it has just ended, which the next poll shows
                    if watched.memory_info().rss > MAX_MEMORY:
                        break
                    if sum(watched.cpu_times()[:2]) > most_seconds or time.monotonic() > deadline:
                        return f"takes more than {MAX_SECONDS:g} s to read, which is the limit"
            else:
                is_done = bool(process.stdout.read(1))
            return "" if is_done else f"is damaged, or needs more than the {MAX_MEMORY >> 20:,} MiB that are the limit"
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


def read_isolated(reader: Reader, file: BinaryIO, path: str, removed: Counter[str], limit: int) -> str:
    """Return what a reader returns in the child process. Raises BadDocumentError, and DataError if none can start."""
    with tempfile.TemporaryDirectory(prefix="tessera-document-") as folder:
        file.seek(0)
        with Path(folder, "document").open("wb") as copy:
            shutil.copyfileobj(file, copy)
        request = json.dumps([reader.__module__, reader.__name__, folder, path, limit]).encode()
        try:
            with _CHILD.lock:
                passed = _CHILD.ask(request)
        except (OSError, psutil.Error) as error:
            raise DataError(f"{path} cannot be read, since no process starts for it ({error}); try again.") from error
        if passed:
            raise BadDocumentError(f"{path} {passed}; save its text as a text file, or leave it out.")
        answer = json.loads(Path(folder, "answer").read_bytes())
    if "error" in answer:
        raise BadDocumentError(answer["error"])
    removed.update(answer["removed"])
    return str(answer["text"])


def _answer(reader: Reader, folder: str, path: str, limit: int) -> dict[str, object]:
    removed: Counter[str] = Counter()
    try:
        with Path(folder, "document").open("rb") as file:
            text = reader(file, path, removed, limit)
    except DataError as error:
        return {"error": str(error)}
    if len(text) > MAX_TEXT:
        return {"error": f"{path} has more than {MAX_TEXT >> 20} million characters, which is the limit; divide it."}
    return {"text": text, "removed": removed}


def _serve(memory: int) -> None:
    """Answer requests until the input closes. Any other error ends the process, which the parent reports."""
    import resource  # Windows has none, and the command must start there to say so

    # Where a system has no such limits, the parent's look at the memory has to do.
    for kind, most in ((resource.RLIMIT_CORE, 0), (resource.RLIMIT_AS, memory)):
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(kind, (most, most))
    done = os.dup(1)
    os.dup2(2, 1)  # a library may print
    for line in sys.stdin.buffer:
        module, name, folder, path, limit = json.loads(line)
        with contextlib.suppress(ValueError, OSError):  # for a parent that is killed meanwhile
            seconds = int(time.process_time() + 2 * MAX_SECONDS)
            resource.setrlimit(resource.RLIMIT_CPU, (seconds, resource.getrlimit(resource.RLIMIT_CPU)[1]))
        answer = _answer(getattr(importlib.import_module(module), name), folder, path, limit)
        Path(folder, "answer").write_text(json.dumps(answer))
        os.write(done, b".")


if __name__ == "__main__":
    _serve(int(sys.argv[1]))
