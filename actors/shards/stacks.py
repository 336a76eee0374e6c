"""Finds out where a shard hangs.

The shard lets `faulthandler` answer a signal by writing the stacks of its threads to a file. That needs no GIL, so it
also works while C code holds it. The participant's control process sends the signal, and reads the file.
"""

from __future__ import annotations

import asyncio
import faulthandler
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from actors.interface.tracebacks import shortened

SIGNAL = signal.SIGVTALRM
"""Neither Ray, torch nor a scheduler uses it."""
POLL_S = 0.05
POLLS = 20
"""A process that has written nothing after so many polls is stopped, or waits in the kernel."""
MAX_STACKS = 12_000
"""The characters of all ranks together."""
WORK = "/actors/shards/shard"
"""Threads that compute have a frame in these files. Ray's and torch's idle threads say nothing about a hang."""
IDLE = (" in watch\n",)


@dataclass(frozen=True)
class StackFile:
    """Where a process writes its stacks."""

    process: int
    path: str


_offered: list[int] = []
"""The descriptor of this process's file, once it has one."""


def offer_stacks(folder: str, rank: int) -> tuple[StackFile, ...]:
    """Let this process write its stacks on request. Returns nothing if it cannot make the file."""
    if not folder:
        return ()
    path = Path(folder) / f"stacks-{rank}.txt"
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o600)
    except OSError:
        return ()
    faulthandler.register(SIGNAL, descriptor, all_threads=True)
    if _offered:  # for an earlier stage
        os.close(_offered.pop())
    _offered.append(descriptor)
    return (StackFile(os.getpid(), str(path)),)


async def read_stacks(files: Sequence[StackFile]) -> str:
    """Return the stacks of the ranks, within a second. Ranks that are at the same place are shown once."""
    ranks_at: dict[str, list[str]] = {}
    for rank, dump in enumerate(await asyncio.gather(*map(_dump, files))):
        if dump:
            ranks_at.setdefault(_working_threads(dump), []).append(str(rank))
    texts = (f"Rank {', '.join(ranks)}, most recent call first:\n{stacks}" for stacks, ranks in ranks_at.items())
    return "\n".join(shortened(text, MAX_STACKS // len(ranks_at)) for text in texts)


async def _dump(file: StackFile) -> str:
    text = ""
    with suppress(OSError):  # the process or its folder is gone
        os.truncate(file.path, 0)
        os.kill(file.process, SIGNAL)
        for _ in range(POLLS):
            await asyncio.sleep(POLL_S)
            before = text
            text = await asyncio.to_thread(Path(file.path).read_text, errors="replace")
            if text and text == before:
                break
    return text


def _working_threads(dump: str) -> str:
    """Return the frames of the threads that matter, without their ids, which differ between ranks.

    `dump` has a paragraph like this for each thread:

        Thread 0x00007f3c (most recent call first):
          File ".../actors/shards/shard.py", line 210 in compute
    """
    threads = [thread.partition("\n")[2] + "\n" for thread in dump.strip().split("\n\n")]
    working = [thread for thread in threads if WORK in thread and not any(idle in thread for idle in IDLE)]
    newest_frames = [thread.partition("\n")[0] + "\n" for thread in threads if thread.lstrip().startswith("File")]
    return "Another thread:\n".join(working) or "No pass or operation is under way. Its threads:\n" + "".join(
        newest_frames
    )
