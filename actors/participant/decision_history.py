"""The decisions of a run on a participant's own disk, for members that have missed more than others keep in memory.

A run with an `Archive`, such as a club's, needs none of this.

Each file has a range of slots, with a line for each decision. A line that a power cut has torn spoils no other one.

    history/<config hash>-0000000001       slots 256 to 511
        256 <the packed decision with its proof, in base64>
        257 <...>
"""

from __future__ import annotations

import base64
import contextlib
import itertools
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path

from actors.participant.packed_decisions import packed, unpacked
from actors.run_events.base import RunEvent
from actors.run_events.storage import DecisionsNotKept
from actors.steps.consensus.decision import FEW
from actors.steps.consensus.proof import ProvenDecision

FOLDER = "history"
FILE_SLOTS = 256
MAX_BYTES = 512 << 20
"""The oldest files are deleted beyond this. It is enough for about 100,000 decisions of eight members."""


class DecisionHistory:
    """Keeps the decisions of one run.

    Args:
        folder: the participant's own.
        config_hash: tells a run from one that resumes it in the same folder.
        report: takes events for the user.
    """

    def __init__(self, folder: Path, config_hash: str, report: Callable[[RunEvent], None]) -> None:
        self._folder = folder / FOLDER
        self._config_hash = config_hash
        self._report = report
        self._unwritten: deque[ProvenDecision] = deque(maxlen=FILE_SLOTS)
        """The newest decisions that the disk has refused. They are written with the next one."""
        self._has_warned = False

    def add(self, proven: ProvenDecision) -> None:
        """Append a decision to the history. Those of a large run are skipped: its members exchange no details."""
        decision = proven.decision
        if not decision.has_details or len(decision.members) > FEW:
            return
        self._unwritten.append(proven)
        try:
            while self._unwritten:
                self._write(self._unwritten[0])
                self._unwritten.popleft()
            self._has_warned = False
        except OSError as error:
            if not self._has_warned:
                self._report(DecisionsNotKept(self._folder.parent.name, str(error)))
            self._has_warned = True

    def _write(self, proven: ProvenDecision) -> None:
        slot = proven.decision.slot
        if not (path := self._path(slot)).exists():
            self._make_room()
        with path.open("ab") as file:
            file.write(b"\n%d %s" % (slot, base64.b64encode(packed(proven, details=True))))

    def since(self, first: int) -> Iterator[ProvenDecision]:
        """Yield the decisions from a slot on, until one is missing or damaged."""
        with contextlib.suppress(OSError, KeyError, ValueError):
            for slot in itertools.count(first):
                if slot == first or slot % FILE_SLOTS == 0:
                    lines = dict(line.partition(b" ")[::2] for line in self._path(slot).read_bytes().splitlines())
                yield unpacked(base64.b64decode(lines[b"%d" % slot]))

    def _path(self, slot: int) -> Path:
        return self._folder / f"{self._config_hash}-{slot // FILE_SLOTS:010d}"

    def _make_room(self) -> None:
        """Delete the oldest files, so that the newest ones take at most `MAX_BYTES`."""
        self._folder.mkdir(exist_ok=True)
        kept = 0
        for path in sorted(self._folder.iterdir(), key=lambda file: (file.stat().st_mtime, file.name), reverse=True):
            if (kept := kept + path.stat().st_size) > MAX_BYTES:
                path.unlink()
