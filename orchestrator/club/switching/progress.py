"""What a lab's folder says about the present run: how far it has come, and what the lab has done about it."""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from actors.participant.storage.acceptor_file import AcceptorFile, AcceptorFileError
from actors.participant.storage.stable_storage import ACCEPTOR, has_begun
from actors.participant.storage.state_dir import KEPT
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.timeline import timeline_of
from actors.steps.shared.steering_rules import owners_changes
from checkpoint.catalog import CheckpointState, checkpoint_ids, inspect
from checkpoint.format.errors import CheckpointError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.store import Store
from orchestrator.club.folder.stored_state import is_bound
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log.head import stored_head
from orchestrator.club.switching.carried import with_steering
from orchestrator.club.switching.cuts import own_seats
from orchestrator.club.switching.going_back import last_return, leads_to_run, way_back
from orchestrator.club.switching.rule import BEGINNING, Presence, Saved, WayBack
from orchestrator.trustees.stored_runs import StoredRuns

RUN_NOTES = "switching.json"


@dataclass(frozen=True)
class RunNotes:
    """What a lab remembers of one run over all its jobs. Times are Unix times."""

    run: int
    """The number of the run's notice."""
    has_closed: bool = False
    """Whether the lab may have signed a switch, so that it must never take part in this run again."""
    handed_over_at: float | None = None
    lacks_since: tuple[int, float] | None = None
    """The step at which the lab has first seen the run without one of its labs, and the time."""
    has_seen_checkpoint: bool = False
    """No decision names the checkpoint at a run's end, and its files may be purged."""

    @staticmethod
    def read(folder: Path, run: int) -> RunNotes:
        """Return those of a run. Raises OSError."""
        try:
            notes = _NOTES.validate_json((folder / RUN_NOTES).read_bytes())
        except FileNotFoundError:
            return RunNotes(run)
        except ValueError:  # it may have said so
            return RunNotes(run, has_closed=True)
        return notes if notes.run == run else RunNotes(run)

    def write(self, folder: Path) -> None:
        """Store them durably. Raises OSError."""
        with atomic_write(folder / RUN_NOTES) as file:
            file.write(_NOTES.dump_json(self))


_NOTES = TypeAdapter(RunNotes)


class Progress:
    """Reads a lab's votes and checkpoints. Its methods raise OSError and StoreError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._store = Store.open(str(folder / KEPT))
        self._runs = StoredRuns(self._store)
        self._proven: Manifest | None = None
        """That of the checkpoint which was last found to be good."""

    def presence(self, notice: Notice, now: float, *, is_running: bool, seconds_left: float = math.inf) -> Presence:
        """Return what this lab says of itself in the run of a notice."""
        notes = RunNotes.read(self._folder, notice.number)
        decision = self._newest_vote(notice)
        step = notice.first_commit
        if decision is not None:
            step = max(step, decision.step)
        waited_s = now - notes.lacks_since[1] if notes.lacks_since and notes.lacks_since[0] == step else 0.0
        timeline = notice.first_timeline + (len(decision.rollbacks) if decision else 0)
        checkpoint = with_steering(self._newest_checkpoint(notice, decision), decision, notice)
        if decision is not None and decision.finished:  # the closing step changes no weight
            step -= 1
        own = Presence(notice.number, step, checkpoint, timeline, is_running, notes.has_closed, waited_s, seconds_left)
        return replace(own, way_back=self._way_back(notice, decision), is_bound=is_bound(self._folder, notice))

    def _way_back(self, notice: Notice, decision: Decision | None) -> WayBack | None:
        """Return what this lab has of the checkpoint to which the trustees send the training, until that is settled."""
        head = stored_head(self._folder)
        if head is None or head.state.notice.run != notice.run or (request := last_return(head.state)) is None:
            return None
        number, commit = request
        if decision is not None and (decision.finished or owners_changes(decision) > number):
            return None
        for id in sorted(checkpoint_ids(self._store), reverse=True):
            is_meant = id.commit == commit and leads_to_run(head.state, decision.rollbacks if decision else (), id)
            if is_meant and (manifest := self._usable(id)) is not None:
                with contextlib.suppress(CheckpointError):  # it is being deleted, or its keys have yet to come
                    return way_back(number, manifest, self._store, head.state.charters)
        return None

    def _newest_vote(self, notice: Notice) -> Decision | None:
        """Return the last decision that this lab knows or has accepted. A voter stores a step when it accepts it."""
        found = []
        for seat in own_seats(notice, self._folder.name):
            if not has_begun(self._folder / seat.name, notice.first_timeline):
                continue
            with contextlib.suppress(AcceptorFileError):  # the other labs know as much
                vote = AcceptorFile(self._folder / seat.name / ACCEPTOR, notice.run_id).read()
                if vote is not None:
                    found += [vote.decision, *([vote.accepted.decision] if vote.accepted else [])]
        return max(found, key=lambda decision: decision.slot, default=None)

    def _newest_checkpoint(self, notice: Notice, decision: Decision | None) -> Saved | None:
        """Return the run's newest checkpoint that no rollback has given up, or else what it began with.

        That is None in place of the initial weights if the lab knows of a checkpoint, since nobody could return to it.
        """
        rollbacks = decision.rollbacks if decision else ()
        for id in sorted(checkpoint_ids(self._store), reverse=True):
            is_of_run = id.timeline == timeline_of(rollbacks, id.commit, notice.first_timeline)
            if is_of_run and (manifest := self._usable(id)) is not None:
                return Saved(id.timeline, id.commit, manifest.digest)
        settings = notice.settings
        if not settings.get("checkpoint.resume_manifest"):
            is_named = decision is not None and decision.newest_checkpoint[1] > 0
            return None if is_named or RunNotes.read(self._folder, notice.number).has_seen_checkpoint else BEGINNING
        timeline = settings.get("checkpoint.resume_timeline") or 0
        return Saved(timeline, settings["checkpoint.resume_commit"], settings["checkpoint.resume_manifest"])

    def manifest(self, saved: Saved) -> Manifest | None:
        """Return that of a checkpoint; None unless its small files are here, and show that a run can begin with it."""
        return self._usable(CheckpointId(saved.timeline, saved.commit))

    def _usable(self, id: CheckpointId) -> Manifest | None:
        if self._proven is not None and self._proven.id == id and self._store.exists(id.manifest):
            return self._proven
        entry = inspect(self._store, id)
        if entry.state is not CheckpointState.GOOD or entry.manifest is None or entry.manifest.seal is None:
            return None
        if self._runs.doubt(entry.manifest, lambda: "") is not None:
            return None
        self._proven = entry.manifest
        return self._proven

    def note_checkpoint(self, own: Presence) -> None:
        """Store that the run has a checkpoint, once this lab has one."""
        notes = RunNotes.read(self._folder, own.run)
        if own.checkpoint is not None and own.checkpoint.commit and not notes.has_seen_checkpoint:
            replace(notes, has_seen_checkpoint=True).write(self._folder)

    def note_lack(self, own: Presence, now: float, *, lacks_lab: bool) -> None:
        """Store since when the run has been without one of its labs."""
        notes = RunNotes.read(self._folder, own.run)
        is_known = notes.lacks_since is not None and notes.lacks_since[0] == own.step
        if lacks_lab != is_known:
            replace(notes, lacks_since=(own.step, now) if lacks_lab else None).write(self._folder)
