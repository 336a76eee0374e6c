"""A club whose members are processes on the loopback address, each with a home folder. It needs no root."""

from __future__ import annotations

import contextlib
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import psutil

from benchmarks.testbed.netlab.club import Club, Friend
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
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get(MARK) == self._environment[MARK]:
                    process.kill()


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
