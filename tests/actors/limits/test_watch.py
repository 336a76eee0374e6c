"""A participant leaves at its limit."""

from __future__ import annotations

import asyncio
import contextlib
import json
from itertools import count
from pathlib import Path

from actors.limits.allowance import INTERVAL_S, LEFT_FOR_LIMIT, USAGE, Allowance, keep_limits
from actors.limits.config import LimitsConfig
from tests.actors.transport.virtual import virtually


def test_it_asks_to_leave_once_and_counts_what_it_sends_until_it_has_left(tmp_path: Path) -> None:
    reasons: list[str] = []

    async def run() -> None:
        watch = keep_limits(
            Allowance(LimitsConfig(gb_per_day=2), tmp_path), count(10**9, 10**9).__next__, reasons.append
        )
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(watch, 5.5 * INTERVAL_S)

    virtually(run)
    assert reasons == ["it has sent 2 GB today"] and (tmp_path / LEFT_FOR_LIMIT).exists()
    assert json.loads((tmp_path / USAGE).read_text())["sent"] == 5 * 10**9
