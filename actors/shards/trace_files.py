"""The traces of torch.profiler in a participant's folder, where they wait for its driver. Does not import torch."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

SUFFIX = ".pt.trace.json.gz"
"""TensorBoard and Perfetto open such files."""
CHUNK_BYTES = 8 << 20
KEPT_S = 120.0
"""How long a participant that has ended stays for traces that no driver has fetched yet."""


def trace_name(step: int, participant: str, stage: int, rank: int) -> str:
    """Return the name of a trace's file. `step` counts from 1."""
    return f"{trace_prefix(step)}stage-{stage}-{participant}-rank-{rank}{SUFFIX}"


def trace_prefix(step: int) -> str:
    """Return how the names of all traces of a step begin."""
    return f"step-{step}-"


class TraceFiles:
    """The complete traces of one participant."""

    def __init__(self, participant_folder: str) -> None:
        self.folder = Path(participant_folder, "traces")

    def names(self) -> list[str]:
        """Return the file names of the traces in the folder, sorted."""
        return sorted(path.name for path in self.folder.glob(f"*{SUFFIX}"))

    def read(self, name: str, offset: int) -> bytes:
        """Return a chunk; nothing at the end. Raises OSError."""
        with self._path(name).open("rb") as file:
            file.seek(offset)
            return file.read(CHUNK_BYTES)

    def delete(self, name: str) -> None:
        """Delete a trace that the driver has stored."""
        self._path(name).unlink(missing_ok=True)

    async def wait_until_fetched(self) -> None:
        """Wait until none is left, for `KEPT_S` at most."""
        deadline = time.monotonic() + KEPT_S
        while self.names() and time.monotonic() < deadline:  # noqa: ASYNC110 - other threads delete them
            await asyncio.sleep(0.5)

    def _path(self, name: str) -> Path:
        return self.folder / Path(name).name
