"""Participants find those of their run by multicast DNS, here on the loopback interface."""

from __future__ import annotations

import asyncio
import secrets
from types import SimpleNamespace
from typing import Any

import pytest

from actors.discovery.lan import announced, keep_announced
from actors.run_events.base import RunEvent

HERE = "127.0.0.1"


def alone(joined: Any) -> Any:
    return SimpleNamespace(core=SimpleNamespace(live=[], record=SimpleNamespace(name="ann")), join=joined)


@pytest.mark.slow
def test_a_participant_that_is_alone_finds_the_others_of_its_run_only() -> None:
    async def found() -> tuple[str, ...]:
        run_id, joined = secrets.token_hex(8), asyncio.Queue[Any]()
        async with announced(run_id, HERE, 7001), announced(f"{run_id}-2", HERE, 7002):
            task = asyncio.create_task(keep_announced(run_id, HERE, 7000, alone(joined.put_nowait), joined.put_nowait))
            while not (addresses := await joined.get()):
                pass
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            return addresses

    assert asyncio.run(found()) == (f"tcp:{HERE}:7001",)


def test_an_address_that_cannot_be_announced_is_reported() -> None:
    events: list[RunEvent] = []
    asyncio.run(keep_announced("a-run", "::1", 7000, alone(None), events.append))
    assert "ann cannot search its local network" in events[0].sentence
