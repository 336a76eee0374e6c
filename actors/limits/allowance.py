"""Decides whether a participant may work now, under the limits that its machine's owner has set.

The participant's process runs `keep_limits`, which polls the allowed hours, the day's traffic and the marker files that
commands create. When one of them forbids further work, it asks the participant to leave the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from actors.limits.config import LimitsConfig, hours_of
from checkpoint.storage.atomic_file import atomic_write

# Files in a run's folder: `tessera pause` creates the marker PAUSE; participants count today's bytes in USAGE.
PAUSE = "paused"
USAGE = "usage.json"

# Marker files: `tessera leave` creates LEAVE. A participant creates LEFT_FOR_LIMIT, so that `tessera join` rejoins.
LEAVE = "leave"
LEFT_FOR_LIMIT = "left-for-limit"
DISMISSED = "dismissed"
"""A contributor's command creates this marker when an open run's admission server wants its seat back."""

PAUSED = "it is paused by `tessera pause`, until `tessera resume`"
INTERVAL_S = 5.0
"""Time between two polls of the clock and the day's traffic. With more, a pause begins later."""


@dataclass
class Allowance:
    """What one participant may still do.

    Args:
        limits: of this machine.
        folder: of the run on this machine, which keeps what was sent today; None to keep nothing.
        always_counts: keep the day's traffic also without a limit on it, for its owner to see.
    """

    limits: LimitsConfig
    folder: Path | None
    _counted: int = 0
    """Bytes that `spend` has counted already."""
    always_counts: bool = False

    def reason(self, now: datetime) -> str:
        """Return why this participant may not work at this local time; empty if it may."""
        if self.folder is not None and (self.folder / PAUSE).exists():
            return PAUSED
        if self.folder is not None and (self.folder / LEAVE).exists():
            return "`tessera leave` has asked it to"
        if self.folder is not None and (self.folder / DISMISSED).exists():
            return "the run needs its seat"
        if self.limits.hours:
            begin, end = hours_of(self.limits.hours)
            # Hours such as 22-7 span midnight.
            inside = begin <= now.hour < end if begin < end else now.hour >= begin or now.hour < end
            if not inside:
                return f"it works from {begin} to {end} o'clock only"
        if self.limits.gb_per_day and self.sent_today(now) >= self.limits.gb_per_day * 1e9:
            return f"it has sent {self.limits.gb_per_day:g} GB today"
        return ""

    def spend(self, now: datetime, sent: int) -> None:
        """Count what this process has sent so far, in bytes. Raises OSError if it cannot be written."""
        if self.folder is None or not (self.limits.gb_per_day or self.always_counts) or sent == self._counted:
            return
        total = self.sent_today(now) + sent - self._counted
        with atomic_write(self.folder / USAGE, 0o644) as file:
            file.write(json.dumps({"day": f"{now:%Y-%m-%d}", "sent": total}).encode())
        self._counted = sent

    def sent_today(self, now: datetime) -> int:
        """Return the bytes that were sent today, also by earlier processes. A damaged file counts as nothing."""
        try:
            usage = json.loads((self.folder / USAGE).read_text()) if self.folder is not None else {}
            return int(usage["sent"]) if usage["day"] == f"{now:%Y-%m-%d}" else 0
        except OSError, ValueError, KeyError, TypeError:
            return 0


async def keep_limits(allowance: Allowance, sent: Callable[[], int], leave: Callable[[str], None]) -> None:
    """Ask to leave when no more work is allowed. Counts traffic until cancelled, as leaving can take a while.

    Args:
        allowance: of the participant.
        sent: returns the bytes that this process has sent.
        leave: called once, with the reason.
    """
    reason = ""
    while True:
        if not reason and (reason := allowance.reason(datetime.now())):
            if allowance.folder is not None:
                with contextlib.suppress(OSError):
                    (allowance.folder / LEFT_FOR_LIMIT).touch()
            leave(reason)
        await asyncio.sleep(INTERVAL_S)
        with contextlib.suppress(OSError):  # a full disk does not end the training
            allowance.spend(datetime.now(), sent())
