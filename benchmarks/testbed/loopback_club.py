"""A club whose members are processes on the loopback address, each with a home folder. It needs no root."""

from __future__ import annotations

import contextlib
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import psutil

from benchmarks.testbed.netlab.club import HANGS_S, Club, Friend
from benchmarks.testbed.netlab.router import SiteConfig

MARK = "TESSERA_TEST_MEMBER"
"""In the environment of all processes of one member, also of those that have lost their parent."""


class LoopbackFriend(Friend):
    """One person, whose home folder may have files already."""

    def __init__(self, folder: Path, temp: str, variables: Mapping[str, str] | None = None) -> None:
        super().__init__(SiteConfig(folder.name, "", "127.0.0.1", 0, 0, 0), folder, temp, variables)
        self._environment[MARK] = temp

    def _python(self, *arguments: str) -> Sequence[str]:
        return [sys.executable, *arguments]

    def switch_on(self) -> None:
        """Run the person's command."""
        self.process = self.spawn(self.command, "output.txt")

    def _kill_all(self) -> None:
        deadline = time.monotonic() + HANGS_S
        # A process may start another before it is killed, and one that is dying may still write to its folder.
        while living := [process for process in psutil.process_iter() if self._is_own(process)]:
            for process in living:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            if time.monotonic() > deadline:
                raise RuntimeError(f"{len(living)} processes of {self.name} do not end.")
            time.sleep(0.1)

    def _is_own(self, process: psutil.Process) -> bool:
        """A process that has ended has no environment."""
        try:
            return process.environ().get(MARK) == self._environment[MARK]
        except psutil.Error:
            return False


@contextlib.contextmanager
def loopback_club(homes: Mapping[str, Path], variables: Mapping[str, str] | None = None) -> Iterator[Club]:
    """Yield the people with these home folders and variables. The first one hosts, and all are still off."""
    with contextlib.ExitStack() as stack:
        friends = []
        for home in homes.values():
            temp = stack.enter_context(tempfile.TemporaryDirectory(prefix="tm-", dir="/tmp"))
            friends.append(LoopbackFriend(home, temp, variables))
            stack.callback(friends[-1].cut_power)
        yield Club(friends)
