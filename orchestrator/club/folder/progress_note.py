"""How far a member's run has come, in its folder. A login node cannot reach a job's participant, but can read this."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import ConfigDict, TypeAdapter

from actors.interface.status import Event, MeshStatus
from actors.steps.consensus.commit_record import CommitRecord
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.folder.host_record import FILE as HOST_RECORD
from orchestrator.config.run_config import RunConfig
from orchestrator.telemetry.incidents.incident import Incident, names
from orchestrator.telemetry.incidents.waiting import waiting_for

_FILE = "progress.lock"
"""Like all notes of a process, it stays out of backups."""
_WRITE_S = 5.0
"""The least time between two writes, since home folders are often on a slow network."""
_RELAY_S = 20.0
"""A participant that waits, and is attached to no relay for this long, says so."""


@dataclass(frozen=True)
class ProgressNote:
    """What a member's command has last seen of its run."""

    __pydantic_config__ = ConfigDict(ser_json_inf_nan="constants")  # the loss of a run that diverges

    run: int
    """The first timeline of the run."""
    report: str
    """The folder of its report."""
    phase: str = "starting"
    step: int | None = None
    """The number of committed steps; None until the participant has answered."""
    total_steps: int = 0
    loss: float | None = None
    waiting: str = ""
    """For whom or what the run waits."""

    @staticmethod
    def read(folder: Path) -> ProgressNote | None:
        """Return the note in a member's folder; None if the folder has none."""
        with contextlib.suppress(OSError, ValueError):
            return _NOTE.validate_json((folder / _FILE).read_bytes())
        return None


_NOTE = TypeAdapter(ProgressNote)


class ProgressNotes:
    """Keeps the note of a run up to date; see `Sink`.

    Args:
        config: of a member's site.
        report: the folder of its report.
        notify: called with each line that the user should see.
        clock: returns monotonic seconds.
    """

    def __init__(
        self,
        config: RunConfig,
        report: Path,
        notify: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._folder = config.site.folder
        self._relays = list(dict.fromkeys(filter(None, [config.mesh.relay, *config.mesh.relays])))
        self._notify = notify
        self._clock = clock
        self._note = ProgressNote(config.checkpoint.first_timeline, str(report.absolute()))
        if (earlier := ProgressNote.read(self._folder)) is not None and earlier.run == self._note.run:
            self._note = replace(earlier, report=self._note.report, phase=self._note.phase, waiting="")
        self._written: ProgressNote | None = None
        self._due_at = self._connected_at = clock()
        self._has_named_relay = False
        self._write()

    def status(self, status: MeshStatus) -> None:
        """Take the step, and who is awaited."""
        waiting = waiting_for(status)
        if advice := self._about_relay(status, waiting):
            waiting = f"{waiting}. {advice}"
        self._note = replace(self._note, phase=str(status.phase), total_steps=status.total_steps, waiting=waiting)
        if status.step >= 0:
            self._note = replace(self._note, step=min(status.step, status.total_steps))
        if self._clock() >= self._due_at:
            self._write()

    def _about_relay(self, status: MeshStatus, waiting: str) -> str:
        """Return why nobody comes, if that is this machine's own way to the others. The log gets it once."""
        if status.relays or not (self._relays and waiting):
            self._connected_at = self._clock()
            self._has_named_relay = False
        if self._clock() < self._connected_at + _RELAY_S:
            return ""
        option = "--relay" if (self._folder / HOST_RECORD).exists() else "--address"
        advice = (
            f"This machine cannot reach the relay at {names(self._relays)}. If that has moved, start again with "
            f"{option} and its new address"
        )
        if not self._has_named_relay:
            self._has_named_relay = True
            self._notify(f"{advice}.")
        return advice

    def commit(self, record: CommitRecord) -> None:
        """Take the loss of a step."""
        if record.loss is not None:
            self._note = replace(self._note, step=record.commit, loss=record.loss)

    def phase(self, text: str) -> None:
        """The status has all that the note needs."""

    def event(self, event: Event) -> None:
        """See `phase`."""

    def incident(self, incident: Incident) -> None:
        """See `phase`."""

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Write how the run has ended here."""
        self._note = replace(self._note, phase=outcome or self._note.phase)
        self._write()

    def _write(self) -> None:
        if self._note == self._written:
            return
        self._due_at = self._clock() + _WRITE_S
        with contextlib.suppress(OSError), atomic_write(self._folder / _FILE) as file:  # the next write tries again
            file.write(_NOTE.dump_json(self._note))
            self._written = self._note
