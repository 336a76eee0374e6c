"""The compiled kernels that a participant offers to newcomers, and those that it has got, in its folder.

They are code and pickles. So only Ray carries them, between the participants that one driver has started, and no
message of the mesh ever does. Whatever fails here costs only the time to compile.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from pathlib import Path

log = logging.getLogger("tessera.shards")
MAX_BYTES = 64 << 20
"""The most bytes of one participant's kernels. The built-in ones take less than a megabyte on a CPU."""
MAX_DONORS = 3
"""A first, a middle and a last stage have all kinds of kernels between them."""


class KernelFiles:
    """Reads and writes the kernel files. The control process and the shards each make one for the same folder."""

    def __init__(self, participant_folder: str) -> None:
        self._folder = Path(participant_folder) / "kernels"

    def offer(self, kernels: bytes) -> None:
        """Keep what the shards have compiled."""
        self._write("own", kernels)

    def offered(self) -> bytes:
        """Return what the shards have compiled; nothing while they have not."""
        try:
            return (self._folder / "own").read_bytes()
        except OSError:
            return b""

    def take(self, donated: Iterable[bytes]) -> None:
        """Keep what other participants have offered, for shards that are built later."""
        distinct = list(dict.fromkeys(filter(None, donated)))
        for number, kernels in enumerate(distinct[:MAX_DONORS]):
            self._write(f"taken-{number}", kernels)

    def taken(self) -> tuple[str, ...]:
        """Return the paths of what other participants have offered."""
        return tuple(sorted(map(str, self._folder.glob("taken-*"))))

    def _write(self, name: str, kernels: bytes) -> None:
        if len(kernels) > MAX_BYTES:
            log.warning("Compiled kernels of %d MB are too large to pass on to newcomers.", len(kernels) // 10**6)
            return
        unfinished = self._folder / f".{name}"
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            unfinished.write_bytes(kernels)
            unfinished.replace(self._folder / name)
        except OSError as error:
            log.warning("Compiled kernels cannot be passed on: %s", error)
