"""The status of a club from a member's folder alone, as `tessera status` shows it on a login node."""

from __future__ import annotations

import contextlib
import json
import sys
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from rich.console import Console

from actors.participant.storage.state_dir import joined_folder
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import FILE as HOST_RECORD
from orchestrator.club.folder.progress_note import ProgressNote
from orchestrator.club.folder.start import printable
from orchestrator.club.folder.stored_state import last_decision, standing_of
from orchestrator.club.founding.declarations import lab_of
from orchestrator.club.founding.joining import job_lines
from orchestrator.club.job_end import fetch_held_mail
from orchestrator.club.people.consents import open_questions
from orchestrator.club.switching.cuts import approved_plan
from orchestrator.club.switching.last_labs import missed_end
from orchestrator.club.switching.status import status_lines
from orchestrator.club.switching.stopping import StopWatch, stops_by_mail
from orchestrator.club.system import SYSTEM
from orchestrator.environment.output.files import plain
from orchestrator.environment.output.standard_streams import has_reader
from orchestrator.run.local.join_lock import present_joins
from orchestrator.run.operate.status import WATCH_INTERVAL_S
from orchestrator.telemetry.format.text import loss
from orchestrator.telemetry.report_folders import folder_of_run

_RESTING = "no job"


@dataclass(frozen=True)
class StoredStatus:
    """Its fields are those of `--json`, where they have the names of a participant's status."""

    run_id: str
    observer: str
    phase: str
    step: int
    total_steps: int
    loss: float | None
    waiting: str
    """For whom the run waits. While no command runs, that is what the last one has known."""
    report: str
    """The path of the report's page, or of its folder until it has one; empty if none is known."""
    place: str
    """Where the member's command runs; empty if it does not."""
    paused: str
    """Why that command has no participant now."""
    advice: tuple[str, ...]

    def as_json(self) -> dict[str, Any]:
        """Return it as plain values."""
        return dict(plain(asdict(self)))

    def lines(self) -> Iterator[str]:
        """Yield it for people."""
        figures = f"step {self.step:,} of {self.total_steps:,}"
        if self.loss is not None:
            figures += f", loss {loss(self.loss)}"
        if self.place:
            yield f"{self.run_id}: {figures}. The command of {self.observer} runs in {self.place}."
        else:
            yield f"{self.run_id}: {figures}, as {self.observer} has last seen it. None of its jobs runs now."
        if self.waiting and not self.paused:
            yield printable(f"{'The run is' if self.place else 'Its last job was'} {self.waiting}.")
        yield from self.advice
        if self.report:
            yield f"Report: {self.report}"


def stored_status(run_id: str, via: str = "") -> StoredStatus | None:
    """Return that of a club of labs, or of any club whose command runs elsewhere. Raises ValueError, OSError.

    Args:
        run_id: empty for the club that has changed last.
        via: the name of one of this home folder's members; empty for one whose command runs.
    """
    clubs = [club for club in ClubFolder.all(run_id) if via in ("", club.folder.name)]
    joins = {join.folder: join for join in present_joins(run_id)}
    club = next((club for club in clubs if club.folder in joins), None) or next(iter(clubs), None)
    if club is None or not club.notice.founders or (joins and club.folder not in joins):
        return None
    join = joins.get(club.folder)
    if club.notice.labs is None and (join is None or join.elsewhere is None):
        return None
    note = _note_of(club)
    standing = standing_of(club.folder, club.folder / club.folder.name, club.notice)
    is_over = standing.has_finished or club.notice.in_training is None
    phase = note.phase
    if join is None:
        phase = "finished" if is_over else _RESTING
    elif join.why_waiting:
        phase = "waiting"
    advice = []
    if standing.is_removed:
        advice.append(f"The trustees have removed {club.folder.name} from the club. Its credit stays.")
    elif standing.is_unconfirmed:
        advice.append(f"This lab has yet to approve the run: see `tessera join --approve {club.notice.run_id}`.")
    elif is_over:
        advice.append(missed_end(club) or "The training has finished.")
    elif join is None and stops_by_mail(club) and (stopped := StopWatch(club.folder).sentence(time.time())):
        advice.append(stopped)
    elif join is None:
        advice += _resting_lines(club)
    if not standing.is_unconfirmed and (count := len(open_questions(club))):
        requests = "A request waits" if count == 1 else f"{count} requests wait"
        advice.append(f"{requests} for your consent: see `tessera trustee approve`.")
    page = Path(note.report, "report.html")
    return StoredStatus(
        club.notice.run_id,
        club.folder.name,
        phase,
        note.step or 0,
        note.total_steps,
        note.loss,
        "" if is_over or standing.is_removed else (join and join.why_waiting) or note.waiting,
        str(page) if note.report and page.exists() else note.report,
        "" if join is None else str(join.elsewhere or "this machine"),
        join.why_waiting if join else "",
        tuple(advice),
    )


def _resting_lines(club: ClubFolder) -> Iterator[str]:
    if approved_plan(club) is not None:  # the present cut does not say what the lab's job needs, nor who is missed
        yield "The other labs may train meanwhile. Unless its job is in the queue, submit it again."
        return
    notice = club.notice
    lab = lab_of(club.folder.name)
    boxes = [one for one in notice.founders if lab_of(one.name) == lab]
    if notice.labs is None or not boxes or any(box.name not in notice.labs.seats for box in boxes):
        return
    replicas = {one.stage for one in notice.founders if lab_of(one.name) != lab}
    if needed := [str(box.stage) for box in boxes if box.stage not in replicas]:
        yield f"The run needs {lab} for stage {', '.join(needed)}."
    action = "host" if (club.folder.parent / notice.host / HOST_RECORD).exists() else "join"
    *_, submit = job_lines(notice, lab, action)
    yield f"Unless its job is in the queue, submit it with `{submit}`."


def _note_of(club: ClubFolder) -> ProgressNote:
    """Return the note of the club's present run. What it lacks comes from the member's vote and report."""
    notice = club.notice
    version = notice.versions[-1]
    note = ProgressNote.read(club.folder)
    if note is None or note.run != notice.first_timeline:
        report = folder_of_run(notice.run_id + notice.report)
        note = ProgressNote(notice.first_timeline, str(report.absolute()) if report.is_dir() else "")
    if notice.in_training is None:
        return replace(note, step=version.last_commit, total_steps=version.last_commit)
    if note.step is None:
        decision = last_decision(club.folder / club.folder.name, notice.run_id)
        note = replace(note, step=max(version.first_commit, decision.step if decision else 0))
    if note.loss is None and note.report:
        note = _with_last_step(note)
    return replace(note, total_steps=note.total_steps or version.last_commit)


def _with_last_step(note: ProgressNote) -> ProgressNote:
    with contextlib.suppress(OSError, ValueError), Path(note.report, "metrics.jsonl").open("rb") as file:
        for line in reversed(deque(file, 3)):  # the last may be cut off, or only validate
            with contextlib.suppress(ValueError, LookupError, TypeError):
                record = json.loads(line)
                return replace(note, loss=float(record["loss"]), step=int(record["commit"]))
    return note


def show_stored_status(run_id: str, via: str, *, as_json: bool, watch: bool, console: Console) -> bool:
    """Show what a member's folder knows of a club whose participant is out of reach; return whether there is one."""
    shown = None
    with contextlib.suppress(KeyboardInterrupt):
        if (status := stored_status(run_id, via)) is not None and status.phase == _RESTING:
            # The others may have finished the training, or stopped it, without this lab.
            fetch_held_mail(joined_folder(status.run_id, status.observer), SYSTEM)
        while (status := stored_status(run_id, via)) is not None:
            if as_json:
                sys.stdout.write(json.dumps(status.as_json(), indent=None if watch else 1) + "\n")
                sys.stdout.flush()
            elif status != shown:
                lines = [*status.lines(), *status_lines(run_id)]
                console.print("\n".join(lines))
            shown = status
            if not watch or status.phase == "finished" or not has_reader(console):
                break
            time.sleep(WATCH_INTERVAL_S)
    return shown is not None
