"""Keeps a participant's checkpoints within its limits of traffic. A shard uploads them, outside the mesh's links."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from actors.limits.config import LimitsConfig
from actors.limits.upload_meter import UploadMeter
from actors.transport.emulation.shaping import OVERHEAD

STORE_SHARE = 0.75
"""A checkpoint takes at most this part of the participant's own rate, so that steps and votes go on meanwhile."""
LOOK_S = 0.05
MAX_BACKLOG_S = 0.2
"""If this process was held up for longer, its links have sent nothing in that time, and need not make up for it."""


def upload_meter(limits: LimitsConfig, relay_mbps: float, folder: str) -> UploadMeter | None:
    """Return the meter of the participant that has this folder, or None if its traffic has no limit."""
    if not (folder and (limits.up_mbps or limits.gb_per_day)):
        return None
    own_mbps, _ = limits.divide_uplink(relay_mbps)
    return UploadMeter(Path(folder) / "uploaded-bytes", STORE_SHARE * own_mbps * 125e3 / OVERHEAD)


async def share_uplink(meter: UploadMeter, charge: Callable[[int], None]) -> None:
    """Take what the shards upload from the rate of the links, by calling `charge`. Runs until it is cancelled."""
    seen = meter.total()
    while True:
        await asyncio.sleep(LOOK_S)
        before = seen
        seen = meter.total()
        if seen > before:
            charge(min(seen - before, int(MAX_BACKLOG_S * meter.bytes_per_s) + meter.piece_bytes))
