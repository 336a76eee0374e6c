"""A run whose control processes measure how late their event loops are: python -m ... FOLDER section.key=value ...

Each writes NAME.late.json beside the report, regularly, as it may end at any time.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

import ray

from actors.participant import mesh_actor
from benchmarks.devices.late_loop import LATE_S

INTERVAL_S = 0.01


async def watch(file: Path) -> None:
    """Sleep for short intervals, and add up by how much each is too long.

    If this process used less processor time than that, it waited for other programs: such a delay is not its own.
    """
    began = written = time.monotonic()
    longest = late = 0.0
    while True:
        before = time.monotonic()
        used = time.process_time()
        await asyncio.sleep(INTERVAL_S)
        now = time.monotonic()
        delay = min(now - before - INTERVAL_S, time.process_time() - used)
        longest = max(longest, delay)
        late = late + (delay if delay > LATE_S else 0.0)
        if now > written + 0.5:
            written = now
            await asyncio.to_thread(_write, file, longest_s=longest, late_s=late, seconds=now - began)


def _write(file: Path, **figures: float) -> None:
    file.with_suffix(".new").write_text(json.dumps(figures))
    file.with_suffix(".new").replace(file)  # the process may end in the middle of a write


class WatchedMeshActor(cast(Any, mesh_actor.MeshActor).__ray_metadata__.modified_class):  # type: ignore[misc]
    """A MeshActor that watches its event loop."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        file = Path(self._spec.sink.opener.folder) / f"{self._spec.name}.late.json"
        asyncio.run_coroutine_threadsafe(watch(file), self._loop)


def main(folder: str, settings: list[str]) -> int:
    """Train, with these actors instead of the usual ones."""
    from orchestrator.cli.main import main as tessera
    from orchestrator.run.participants import launcher

    watched = ray.remote(num_cpus=0, max_restarts=-1, max_concurrency=mesh_actor.MAX_CALLS)(WatchedMeshActor)
    with patch.object(launcher, "MeshActor", watched):
        return tessera(["simulate", *settings, f"telemetry.output={folder}"])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
