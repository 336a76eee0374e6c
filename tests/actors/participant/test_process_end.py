"""The process of a participant ends after the run, whatever happens meanwhile."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from actors.participant.process import ParticipantProcess
from tests.actors.interface.test_spec import spec


def test_a_process_ends_although_its_runtime_cannot_be_closed(tmp_path: Path) -> None:
    """A detached actor that does not end keeps its GPUs."""

    async def close() -> None:
        raise RuntimeError("bug")

    runtime: Any = SimpleNamespace(
        log=SimpleNamespace(ended_at=-1e9),
        waits_alone=False,
        alone=False,
        joining=False,
        spec=spec(),
        close=close,
        lease_until=0.0,
    )
    ended: list[str] = []
    process = ParticipantProcess(spec(folder=str(tmp_path)), lambda: ended.append("ended"))
    asyncio.run(process._watch(runtime))
    assert ended == ["ended"]
