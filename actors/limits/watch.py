"""Keeps a participant within the limits of its machine."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from datetime import datetime

from actors.limits.allowance import LEFT_FOR_LIMIT, Allowance

INTERVAL_S = 5.0
"""Time between two looks at the clock and the traffic of the day. With more, a pause begins later."""


async def keep_limits(allowance: Allowance, sent: Callable[[], int], leave: Callable[[str], None]) -> None:
    """Ask to leave when no more work is allowed. Runs until it is cancelled: the run may need it for longer.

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
