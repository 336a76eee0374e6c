"""Lets a change by `tessera set` outlive a stop that comes before its checkpoint, and keeps it listed after resumes.

A run that resumes from an earlier checkpoint would otherwise lose the change. So the machine of the run's owner keeps a
journal for each checkpoint store (`ChangeJournal`). After a resume, the owner's driver (`ChangeKeeper`) signs again
what the checkpoint lacks. The voters decide that like any other change, so all sites begin with the same config, and
the records have it.

A *start* is the run's first launch, or any resume or restart. A value is *due* while the owner has ordered it and the
voters of this start have not decided it.

For example, the owner lowers the learning rate at step 120, and the run stops at step 130 with a checkpoint of step
100. The journal has the change in `current`. The next start moves it to `due`, and the driver orders it again. Once
that is decided, it is in `current` again, and a resume from a later checkpoint moves it to `earlier`.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from filelock import FileLock
from pydantic import TypeAdapter

from actors.interface.status import MeshStatus, RunPhase
from actors.participant.storage.state_dir import state_folder
from actors.steps.consensus.change_order import ChangeOrder
from actors.transport.security.identity import Owner
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.files import write_atomic
from sharding.plan.steering import MIX, SCHEDULE_TABLE, STEERABLE, Change, described

log = logging.getLogger("tessera.run")
LOCK_S = 5.0
MAX_LISTED = 2000
"""The oldest changes of earlier starts are forgotten beyond this many."""
REREAD_LOOKS = 5
"""The driver rereads the journal after this many statuses, since `tessera set` writes it, too."""


@dataclass(frozen=True)
class KeptChange:
    """A decided change, with numbers in place of `+500`."""

    step: int
    values: dict[str, Any]
    skipped: int = 0


@dataclass
class Notes:
    """The content of a journal."""

    start: str = ""
    """Identifies the start of the run that has written last."""
    configured: dict[str, Any] = field(default_factory=dict)
    """The values of the changeable settings in that start's config."""
    has_checkpoint: bool = False
    earlier: list[KeptChange] = field(default_factory=list)
    """The changes before the checkpoint with which that start has begun."""
    current: list[KeptChange] = field(default_factory=list)
    """The changes that this start has decided."""
    due: dict[str, Any] = field(default_factory=dict)
    """The values that the owner has given, and that this start has not decided yet."""
    due_since: int = 0
    """How many of the owner's changes were decided when `due` was last added to. Only later ones settle `due`."""
    founders: str = ""
    """Identifies the first participants of that start. A start that has saved nothing is repeated with others."""


_NOTES = TypeAdapter(Notes)


def owners_changes(status: MeshStatus) -> list[Change]:
    """Return the decided changes without the skips of samples."""
    return [change for change in status.changes if change.signature]


def signed_order(owner: Owner, status: MeshStatus, settings: str) -> ChangeOrder:
    """Return the order for the run's next change."""
    order = ChangeOrder(len(owners_changes(status)), settings)
    return replace(order, signature=owner.sign(order.text(status.run_id, status.config_hash)))


class ChangeJournal:
    """The journal of a run. Its methods raise OSError. A run without a store cannot be resumed, and writes none.

    Args:
        config: with which the participants have started.
        is_chosen: the user has named the checkpoint to resume from, and so gives up what came after it.
        founders: the owner's signature of the first participants. Only a driver knows it.
    """

    def __init__(self, config: RunConfig, *, is_chosen: bool = False, founders: str = "") -> None:
        self._founders = founders
        self._config = config
        self._is_chosen = is_chosen

    def record(self, status: MeshStatus) -> Notes:
        """Note the decided changes, and return the journal."""
        with self._edited(status) as notes:
            return notes

    def add_due(self, status: MeshStatus, values: Mapping[str, Any]) -> Notes:
        """Note a change that is given, and not decided yet, and return the journal."""
        with self._edited(status) as notes:
            notes.due |= values
            notes.due_since = len(owners_changes(status))
            return notes

    def withdraw(self, status: MeshStatus) -> Notes:
        """Forget what is due, and return the journal."""
        with self._edited(status) as notes:
            notes.due = {}
            return notes

    def listing(self, status: MeshStatus) -> list[str]:
        """Return a line for each change since the first start. It writes nothing, and raises nothing."""
        notes = self._updated(self._load(), status)
        history = self._config.steering.history
        in_force = history.values | ({MIX: history.mixes[-1][1]} if history.mixes else {})
        listed = {key for change in notes.earlier for key in change.values}
        lines = []
        if others := {key: value for key, value in in_force.items() if key not in listed}:  # given on another machine
            lines.append(f"Before step {self._config.checkpoint.first_commit}: {described(others)}")
        for change in notes.earlier:
            edited = [key for key in change.values if key not in (*in_force, SCHEDULE_TABLE)]
            remark = f" (no longer in force: {', '.join(edited)})" if edited else ""
            lines.append(_line(change) + remark)
        lines += map(_line, notes.current)
        return lines + ([f"Waiting for the round to end: {described(notes.due)}"] if notes.due else [])

    @property
    def _path(self) -> Path:
        name = hashlib.sha256(self._config.checkpoint.url.rstrip("/").encode()).hexdigest()[:32]
        return state_folder() / "changes" / f"{name}.json"

    def _load(self) -> Notes:
        try:
            return _NOTES.validate_json(self._path.read_bytes())
        except FileNotFoundError:
            return Notes()
        except (OSError, ValueError) as error:
            log.warning("The journal of changes cannot be read, and begins anew: %s", error)
            return Notes()

    @contextlib.contextmanager
    def _edited(self, status: MeshStatus) -> Iterator[Notes]:
        """Lock the journal, yield it updated from `status`, and write it back if it has changed."""
        if not self._config.checkpoint.url:
            yield Notes()
            return
        self._path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        with FileLock(self._path.with_suffix(".lock"), timeout=LOCK_S):
            stored = self._load()
            notes = self._updated(stored, status)
            yield notes
            if notes != stored and (notes.current or notes.due or self._path.exists()):
                write_atomic(self._path, _NOTES.dump_json(notes).decode())

    def _updated(self, stored: Notes, status: MeshStatus) -> Notes:
        """Return the journal with the changes that `status` shows as decided, which are then no longer due."""
        start = f"{status.run_id} {status.authority} {status.config_hash}"
        has_other_founders = bool(self._founders and stored.founders) and self._founders != stored.founders
        notes = self._resumed(stored, start) if stored.start != start or has_other_founders else stored
        steering = self._config.steering
        current = [KeptChange(change.step, steering.resolved(change), change.skipped) for change in status.changes]
        if len(current) < len(notes.current):
            # `status` has fewer changes than the journal. Usually its participant lags, so keep the journal's list.
            # If it trains more than two rounds before the last change, this is a new run in an emptied store.
            is_far_behind = status.commit + 2 * steering.longest_round < notes.current[-1].step
            if not (is_far_behind and status.phase == RunPhase.TRAINING):
                current = notes.current
        decided = [item for change in owners_changes(status)[notes.due_since :] for item in change.values.items()]
        return replace(
            notes,
            founders=self._founders or notes.founders,
            has_checkpoint=notes.has_checkpoint or status.checkpoint is not None,
            current=current,
            due={key: value for key, value in notes.due.items() if (key, value) not in decided},
        )

    def _resumed(self, stored: Notes, start: str) -> Notes:
        """Return the journal with which a new start begins. The changes that its checkpoint lacks become due again."""
        config = self._config
        checkpoint = config.checkpoint
        configured = _configured(config)
        notes = Notes(start, configured, has_checkpoint=checkpoint.resumed is not None)
        is_same_training = checkpoint.resume.rstrip("/") == checkpoint.url.rstrip("/")
        is_emptied = checkpoint.resumed is None and stored.has_checkpoint
        # A new training inherits nothing. A restart by the driver always continues the same training.
        if (is_emptied or not is_same_training) and not checkpoint.is_restart:
            return notes
        changes = stored.earlier + stored.current
        notes.earlier = [change for change in changes if change.step < checkpoint.first_commit][-MAX_LISTED:]
        # A user who names a checkpoint gives up the changes after it.
        if self._is_chosen and not checkpoint.is_restart:
            return notes
        lost = [change.values for change in changes if change.step >= checkpoint.first_commit]
        for values in (*lost, stored.due):
            if SCHEDULE_TABLE in values and stored.configured.get(SCHEDULE_TABLE) != configured[SCHEDULE_TABLE]:
                continue  # it was made for a schedule that the user has edited since
            # As with a checkpoint, a setting that the user has edited since then has its new value.
            notes.due |= {key: value for key, value in values.items() if stored.configured.get(key) == configured[key]}
        return notes


def _configured(config: RunConfig) -> dict[str, Any]:
    values: dict[str, Any] = {MIX: config.data.fingerprint}
    for key in (*STEERABLE, SCHEDULE_TABLE):
        section, _, name = key.partition(".")
        values.setdefault(key, getattr(getattr(config, section), name))
    return values


def _line(change: KeptChange) -> str:
    return f"From step {change.step}: {described(change.values) or f'{change.skipped:,} samples are skipped'}"


class ChangeKeeper:
    """The part of the owner's driver that keeps the journal, and gives again what is due.

    Args:
        config: with which the participants have started.
        owner: the key of the run's owner.
        notify: called with each line that the user should see.
        is_chosen: see `ChangeJournal`.
        founders: see `ChangeJournal`.
    """

    def __init__(
        self,
        config: RunConfig,
        owner: Owner,
        notify: Callable[[str], None],
        *,
        is_chosen: bool = False,
        founders: str = "",
    ) -> None:
        self._journal = ChangeJournal(config, is_chosen=is_chosen, founders=founders)
        self._owner = owner
        self._notify = notify
        self._changes: tuple[Change, ...] | None = None
        self._looks = 0
        self._due: dict[str, Any] = {}
        self._has_failed = False

    def look(self, status: MeshStatus) -> ChangeOrder | None:
        """Update the journal from a status, about once a second. Return the order for what is due, if anything is."""
        if not status.config_hash:
            return None
        self._looks += 1
        if status.changes != self._changes or self._looks % REREAD_LOOKS == 0:
            self._changes = status.changes
            self._record(status)
        if not self._due or status.not_steerable:
            return None
        return signed_order(self._owner, status, json.dumps(self._due, sort_keys=True))

    def _record(self, status: MeshStatus) -> None:
        try:
            due = self._journal.record(status).due
        except (OSError, ValueError) as error:
            if not self._has_failed:
                self._notify(f"Changes by `tessera set` last only with a checkpoint, as none can be noted: {error}")
            self._has_failed = True
            self._due = {}  # it may have been decided meanwhile
            return
        if due and self._looks == 1:  # what becomes due later is reported by `tessera set` itself
            self._notify(f"This change by `tessera set` is not in force yet, and is given again: {described(due)}")
        self._has_failed = False
        self._due = due
