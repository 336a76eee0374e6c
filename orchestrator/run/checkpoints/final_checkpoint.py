"""Prints the last lines of a run: where its model is, of which step, and how to continue the training.

The driver calls `show_checkpoint` when the run ends. The lines rest on what the store really holds, so the final
checkpoint is read and verified first. If it is missing, the run's events give the reason. A *sealed* store is
encrypted, and only its *trustees* can open it. A *guest* is a site that has joined with a ticket.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from pathlib import Path

from rich.console import Console
from rich.text import Text

from actors.interface.status import Event
from actors.run_events.checkpoints import CheckpointElsewhere, CheckpointNotWritten
from actors.run_events.driver import SourceEnded
from actors.run_events.run_end import LessonLearned, StoppedEarly
from actors.run_events.steering import SettingsSteered
from checkpoint.catalog import CatalogEntry, CheckpointState, catalog, inspect
from checkpoint.format.errors import StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from checkpoint.storage.urls import local_path
from orchestrator.config.extension import CONFIG_EXTENSIONS, kind_of_run
from orchestrator.config.run_config import RunConfig
from orchestrator.telemetry.format.text import size

MAX_VERIFIED_BYTES = 2_000_000_000
"""Of larger checkpoints, only the names and sizes of the files are compared: reading them would take minutes."""

UNDAMAGED = (CheckpointState.GOOD, CheckpointState.DIVERGED)


def show_checkpoint(
    config: RunConfig,
    events: Iterable[Event],
    *,
    finished: bool,
    console: Console,
    last_commit: int = 0,
    continues: bool = False,
    is_remote: bool = False,
    begins_anew: bool = False,
) -> bool:
    """Print where the run's model is, or why it is not kept; return whether the run ends with the checkpoint it should.

    The cases are, in order: an unfinished run whose kind has its own last line; a site without a store; a finished run
    whose final checkpoint is missing; and otherwise the best or last checkpoint, which may be the one that the run
    resumed from. A run that has ended early also gets lines on the lost steps, and on how to continue.

    Args:
        config: of the run.
        events: of the run.
        finished: all steps were trained, so the parameters after the last one should be there.
        console: for the lines.
        last_commit: the newest one that is known.
        continues: the run goes on without this command.
        is_remote: this may be another machine than those of the run, and lack its folders.
        begins_anew: repeating the command would take a new folder, as in `with_store`.
    """
    events = list(events)
    url = config.checkpoint.url
    commit = final_commit(config, events) if finished else last_commit
    problem = why_not_saved(events, commit)
    if not finished and (line := kind_of_run(config).unfinished_line(config)):
        say_model(console, line)
        return True
    if not has_store(config):
        say_model(console, _not_kept(config, events))
        return problem is None or not finished or not config.site.manages
    try:
        last = last_checkpoint(Store.open(url), config.run_id)
    except StoreError as error:
        last = None
        problem = problem or f"the store cannot be read: {error}"
    if finished and (last is None or last.id.commit != commit):
        there = f"The last one there is of commit {last.id.commit}" if last else "There is none of this run"
        why = (problem or "it was not completed").rstrip(".")
        console.print(Text.assemble((f"The final checkpoint is missing from {url}:", "bold red"), f" {why}. {there}."))
        return False
    if last is None and (resumed := _resumed(config)) is not None:
        url = config.checkpoint.resume
        last = resumed
    if last is not None and last.manifest is not None and (line := _best_line(last.manifest)):
        say_model(console, line)
    model = _best_of(url, last) if last is not None else None
    if model is not None:
        lines = (extension.model_line(config, model.id.commit) for extension in CONFIG_EXTENSIONS.all())
        own_line = next(filter(None, lines), "")
        say_model(console, own_line or f"Model{' so far' if continues else ''}: {_described(url, model)}")
    elif continues:
        say_model(console, f"The model will be in {url}. It has no checkpoint yet.")
    elif is_remote and (path := local_path(url)) is not None and not Path(path).exists():
        say_model(console, f"The model is in {url} on the run's machines. `tessera checkpoints` lists it there.")
    else:
        say_model(console, f"{url} has no checkpoint of this run{_because(problem)}.")
    kept = last.id.commit if last is not None else 0
    if not (continues or finished) and config.site.manages and kept < config.total_steps:
        if kept < commit and (last is not None or not is_remote):
            say_model(console, f"Steps {kept + 1} to {commit} are lost{_because(problem)}.")
        if last is not None:
            say_model(console, _how_to_continue(config, url, begins_anew=begins_anew))
    return True


def final_commit(config: RunConfig, events: Iterable[Event]) -> int:
    """Return the last commit of a run that has finished."""
    last = config.total_steps
    for event in events:
        if event.name in (StoppedEarly.__name__, LessonLearned.__name__, SourceEnded.__name__):
            return int(event.data["commit"])
        if event.name == SettingsSteered.__name__:
            last = int(event.data["total_steps"])
    return last


def _best_of(url: str, last: CatalogEntry) -> CatalogEntry:
    """Return the best checkpoint, if the last one names it and it is whole, and else the last one."""
    best = last.manifest.best if last.manifest is not None else None
    if best is not None and best.checkpoint is not None and best.checkpoint != last.id:
        with contextlib.suppress(StoreError):
            entry = inspect(store := Store.open(url), best.checkpoint)
            return entry if entry.state is CheckpointState.GOOD and _is_whole(store, entry) else last
    return last


def _best_line(last: Manifest) -> str:
    if (best := last.best) is None or best.checkpoint is None:
        return ""
    line = f"The best checkpoint is that of step {best.kept_commit}, with a validation loss of {best.kept_loss:.4f}."
    if best.loss < best.kept_loss:
        when = f"at step {best.commit}, which has no checkpoint" if best.commit else "before the training"
        line += f" The loss was lower {when}: {best.loss:.4f}."
    return line


def has_store(config: RunConfig) -> bool:
    """Return whether this site has a store for checkpoints. The guests of a sealed run have none."""
    if config.checkpoint.is_sealed and not config.site.role.has_sealed_store:
        return False
    return bool(config.checkpoint.url)


def is_saved(config: RunConfig, events: Sequence[Event]) -> bool:
    """Whether a finished run for which `show_checkpoint` has returned True has a last checkpoint, here or elsewhere."""
    elsewhere = [event.data["commit"] for event in events if event.name == CheckpointElsewhere.__name__]
    if has_store(config) or final_commit(config, events) in elsewhere:
        return True
    with contextlib.suppress(StoreError):  # a guest's sealed store
        entries = catalog(Store.open(config.checkpoint.url)) if config.checkpoint.url else []
        return any(
            entry.state is CheckpointState.GOOD and entry.id.commit == final_commit(config, events) for entry in entries
        )
    return False


def say_model(console: Console, line: str) -> None:
    """Print one of the last lines, which are about the model."""
    console.print(line)


def _because(problem: str | None) -> str:
    return f", because {problem.rstrip('.')}" if problem else ""


def _not_kept(config: RunConfig, events: Sequence[Event]) -> str:
    """Return the line of a run without a store."""
    if not config.site.manages and config.checkpoint.is_sealed and config.checkpoint.url:
        return f"The model is sealed in {config.checkpoint.url}. Only its trustees can open it."
    known = [event.data["commit"] for event in events if event.name == CheckpointElsewhere.__name__]
    if known or not config.site.manages:
        there = f"has a checkpoint of step {known[-1]}" if known else "keeps it"
        return f"The model is not kept on this machine. The run's owner {there}."
    return "The model is not kept on this machine. The sites with a checkpoint.url keep it."


def _how_to_continue(config: RunConfig, url: str, *, begins_anew: bool) -> str:
    if config.site.starts_all and not (begins_anew and config.checkpoint.is_own_folder):
        return "The same command continues the training."
    return f"To continue the training, set checkpoint.resume={url}."


def _resumed(config: RunConfig) -> CatalogEntry | None:
    """Return the checkpoint that the run has begun with, if any."""
    settings = config.checkpoint
    if not settings.resume:
        return None
    with contextlib.suppress(StoreError):
        for entry in catalog(Store.open(settings.resume)):
            if entry.state is CheckpointState.GOOD and settings.resume_commit in (None, entry.id.commit):
                return entry if _is_whole(Store.open(settings.resume), entry) else None
    return None


def last_checkpoint(store: Store, run_id: str) -> CatalogEntry | None:
    """Return the newest undamaged checkpoint of a run, None if there is none. Raises StoreError."""
    for entry in catalog(store):
        if entry.manifest is None or entry.manifest.run != run_id or entry.state not in UNDAMAGED:
            continue
        if _is_whole(store, entry):
            return entry
    return None


def _is_whole(store: Store, entry: CatalogEntry) -> bool:
    """Verify every byte of a checkpoint. One above `MAX_VERIFIED_BYTES` passes without being read."""
    assert entry.manifest is not None
    return entry.manifest.tensor_bytes > MAX_VERIFIED_BYTES or inspect(store, entry.id, deep=True).state in UNDAMAGED


def _described(url: str, entry: CatalogEntry) -> str:
    assert entry.manifest is not None
    count = entry.manifest.tensor_bytes
    check = "every byte verified" if count <= MAX_VERIFIED_BYTES else "all files are there"
    text = f"{url.rstrip('/')}/{entry.id.folder} (step {entry.id.commit}, {size(count)}, {check})"
    return f"{text}. It would not be resumed: {entry.problems[0]}" if entry.problems else text


def why_not_saved(events: Iterable[Event], last_commit: int) -> str | None:
    """Return why the checkpoint of a run's last commit could not be written, None if no failure is known.

    A participant may fail where another one then succeeds.
    """
    reason = None
    for event in events:
        if event.kind != CheckpointNotWritten.kind:
            continue
        completed = CheckpointId.parse(str(event.data.get("folder", "")))
        if completed is not None and completed.commit == last_commit:
            return None
        if event.data.get("commit") == last_commit and "reason" in event.data:
            reason = str(event.data["reason"])
    return reason
