"""Records which scheduled faults of a run have happened: one small file for each, written before the fault.

All participants of a simulation run on one machine and share the folder. A restarted process finds there which
faults have already happened to it.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from actors.interface.fault_schedule import LEADER, Fault, FaultKind
from actors.interface.status import Event
from actors.run_events.faults import FaultInjected

_BEGAN = "began"


class FaultLog:
    """The folder with the recorded faults of one run."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._reported: set[str] = set()

    def clear(self) -> None:
        """Delete the records of an earlier run of the same name."""
        for path in (*self._folder.glob("*.json"), self._folder / _BEGAN):
            path.unlink(missing_ok=True)

    def claim(self, number: int, whom: str, event: FaultInjected) -> bool:
        """Record that fault `number` happens to `whom`. Return False if it has already happened."""
        return self._create(f"{number}-{whom}.json", json.dumps({"time": time.time(), **event.fields()}))

    def away_s(self, faults: Sequence[Fault], name: str) -> float:
        """Return for how many more seconds a killed participant must not restart."""
        until = 0.0
        for path in self._folder.glob("*.json"):
            with contextlib.suppress(OSError, ValueError, KeyError, IndexError):
                data = json.loads(path.read_text())
                fault = faults[int(path.name.partition("-")[0])]  # the file's name begins with the fault's number
                if fault.what is FaultKind.KILL and data["participant"] == name:
                    until = max(until, float(data["time"]) + fault.seconds)
        return max(0.0, until - time.time())

    def began(self) -> float:
        """Return the Unix time at which training began: that of the first call by any participant."""
        self._create(_BEGAN, repr(time.time()))
        try:
            return float((self._folder / _BEGAN).read_text())
        except ValueError:  # another process is writing it
            return time.time()

    def _create(self, name: str, text: str) -> bool:
        self._folder.mkdir(parents=True, exist_ok=True)
        try:
            handle = os.open(self._folder / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
        except FileExistsError:
            return False
        with os.fdopen(handle, "w") as stream:
            stream.write(text)
        return True

    def news(self) -> list[Event]:
        """Return the faults recorded since the last call."""
        events = []
        for path in sorted(self._folder.glob("*.json")):
            if path.name in self._reported:
                continue
            try:
                data = json.loads(path.read_text())
                at = float(data.pop("time"))
                fault = FaultInjected(**data)
            except OSError, ValueError, KeyError, TypeError:
                continue  # another process is writing it; it is read at the next call
            self._reported.add(path.name)
            events.append(Event.of(fault, at, fault.participant))
        return events

    def missing(self, faults: Sequence[Fault], places: Iterable[tuple[str, int, int]]) -> str | None:
        """Return one sentence that names the faults that have not happened, None if all have."""
        known = list(places)
        texts = []
        for number, fault in enumerate(faults):
            late = [whom for whom in fault.hit(known) if not (self._folder / f"{number}-{whom}.json").exists()]
            if late:
                who = "" if late in ([LEADER], list(fault.who)) else f" to {', '.join(late)}"
                texts.append(f"`{fault}`{who}")
        return f"faults that never happened: {'; '.join(texts)}" if texts else None
