"""Keeps a machine awake while it works, and notices when it has slept nevertheless."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from sharding.devices import is_wsl

SYSTEMD = Path("/run/systemd/system")
"""This folder exists if systemd manages the machine. In a container it does not."""
POWERSHELL = "/mnt/c/Windows/System32/WindowsPowerShell/v1.0/powershell.exe"
"""A service under WSL does not have Windows' folders in its PATH."""
WINDOWS_SCRIPT = (
    "$power = Add-Type -Name Power -PassThru -MemberDefinition "
    "'[DllImport(\"kernel32.dll\")] public static extern uint SetThreadExecutionState(uint flags);'; "
    "if ($power::SetThreadExecutionState(2147483649)) { [Console]::In.ReadToEnd() }"
)
"""The number is ES_CONTINUOUS | ES_SYSTEM_REQUIRED. The display may still turn off."""
MAY_SLEEP = "This machine cannot be kept awake. If it sleeps when nobody uses it, turn that off in its settings."
END_S = 2.0
MIN_SLEEP_S = 10.0
"""The date must run this far ahead of the monotonic clock to count as sleep. Clock corrections are usually smaller."""


def inhibitor() -> list[str]:
    """Return a command that keeps this machine awake until its standard input closes; empty if there is none."""
    if sys.platform == "darwin":
        return ["caffeinate", "-i", "cat"]
    if is_wsl():
        return [shutil.which("powershell.exe") or POWERSHELL, "-NoProfile", "-Command", WINDOWS_SCRIPT]
    if SYSTEMD.is_dir():
        # Without a local login, Debian's rules refuse a lock on sleep, but allow one on idleness.
        lock = "systemd-inhibit --what={} --who=Tessera --why='It takes part in a run' cat"
        return ["sh", "-c", f"{lock.format('idle:sleep')} || exec {lock.format('idle')}"]
    return []


@contextlib.contextmanager
def kept_awake(say: Callable[[str], object]) -> Iterator[None]:
    """Keep the machine from sleeping inside this context, or say that this is not possible.

    The request depends on a pipe from this process, so it also ends if the process is killed.
    """
    inhibiting = None
    released = threading.Event()
    quiet = subprocess.DEVNULL
    if command := inhibitor():
        try:  # in its own session, Ctrl+C does not end it before the last checkpoint
            inhibiting = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet, start_new_session=True
            )
        except OSError:
            say(MAY_SLEEP)
    if inhibiting is None:
        yield
        return

    def watch() -> None:
        inhibiting.wait()
        if not released.is_set():
            say(MAY_SLEEP)

    watcher = threading.Thread(target=watch, name="kept-awake", daemon=True)
    watcher.start()
    try:
        yield
    finally:
        released.set()
        assert inhibiting.stdin is not None
        inhibiting.stdin.close()
        watcher.join(END_S)
        inhibiting.kill()


class WorkClock:
    """Measures the time awake since its creation. During sleep the monotonic clock stops, but the date goes on."""

    def __init__(self) -> None:
        self._monotonic = time.monotonic()
        self._date = time.time()

    @property
    def awake_s(self) -> float:
        """The seconds for which the machine has been awake."""
        return time.monotonic() - self._monotonic

    @property
    def has_slept(self) -> bool:
        """Whether the machine has slept."""
        return time.time() - self._date - self.awake_s > MIN_SLEEP_S
