"""Looks at the processes of a Ray cluster, and fails a test whose Ray has died: Ray's clients try again for minutes."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
import pytest


def _lives(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def ray_servers(root_pid: int) -> list[psutil.Process]:
    """Return the descendants of a process without which its Ray cluster cannot work."""
    found = []
    for process in psutil.Process(root_pid).children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.name() in ("gcs_server", "raylet") and _lives(process):
                found.append(process)
    assert found, "Ray has died"
    return found


def oom_scores(root_pid: int) -> dict[str, int]:
    """Return what is added to the scores by which the kernel kills, when memory runs out."""
    found = {}
    for process in psutil.Process(root_pid).children(recursive=True):
        with contextlib.suppress(psutil.Error, OSError):  # it has ended
            if title := re.match(r"ray::(Mesh|Shard)Actor", " ".join(process.cmdline())):
                found[title[0]] = int(Path(f"/proc/{process.pid}/oom_score_adj").read_text())
    return found


def niceness(root_pid: int) -> dict[str, set[int]]:
    """Return the nicenesses that the threads of a process's MeshActors have, and those of its ShardActors."""
    found: dict[str, set[int]] = {}
    for process in psutil.Process(root_pid).children(recursive=True):
        with contextlib.suppress(psutil.Error, ProcessLookupError):  # it has ended
            if title := re.match(r"ray::(Mesh|Shard)Actor", " ".join(process.cmdline())):
                values = {os.getpriority(os.PRIO_PROCESS, thread.id) for thread in process.threads()}
                found.setdefault(title[0], set()).update(values)
    return found


@contextlib.contextmanager
def failing_without(servers: Sequence[psutil.Process]) -> Iterator[None]:
    """Interrupt the block with a failure when one of these processes has ended. A signal ends any kind of wait."""
    if not servers:
        yield
        return
    over, main = threading.Event(), threading.get_ident()

    def check(*_: object) -> None:
        if not over.is_set() and (dead := [one for one in servers if not _lives(one)]):
            over.set()
            pytest.fail(f"Ray has died: {dead}")

    def watch() -> None:
        while not over.wait(0.5):
            if not all(map(_lives, servers)):
                signal.pthread_kill(main, signal.SIGUSR1)

    check()
    before = signal.signal(signal.SIGUSR1, check)
    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        over.set()
        watcher.join()
        signal.signal(signal.SIGUSR1, before)
