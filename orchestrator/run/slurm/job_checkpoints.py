"""The checkpoint settings with which every attempt of a job continues the one before."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable

from actors.participant.storage.state_dir import state_folder
from checkpoint.catalog import newest_good
from checkpoint.config import CheckpointConfig
from checkpoint.storage.store import Store
from checkpoint.storage.urls import is_same_folder
from orchestrator.config.run_config import RunConfig
from orchestrator.run.slurm.job import job_id, restart_count


def job_checkpoints(config: RunConfig, notify: Callable[[str], None]) -> CheckpointConfig:
    """Return the section `checkpoint` for this attempt. `notify` is called with each line that the user should see."""
    settings = config.checkpoint
    if not settings.url:  # a requeued job would begin at step 0
        return dataclasses.replace(settings, keep_model=True)
    if config.site.starts_all:  # it finds its checkpoints by itself
        return settings
    if not settings.resume:
        return dataclasses.replace(settings, resume=settings.url) if restart_count() > 0 else settings
    newest = dataclasses.replace(settings, resume_commit=None, resume_timeline=None, skip_steps=0)
    if newest != settings and is_same_folder(settings.resume, settings.url) and _has_saved_before(settings.url):
        notify("An earlier attempt of this job has gone back or skipped steps, so this one continues from there.")
        return newest
    return settings


def _has_saved_before(url: str) -> bool:
    """Whether a store has a newer checkpoint than at this job's first attempt, which leaves a note of it."""
    note = state_folder() / "slurm" / job_id()
    with contextlib.suppress(OSError, ValueError):  # the run says what is wrong with its folders
        newest = newest_good(Store.open(url))[0].id.folder
        if restart_count() > 0 and note.exists():
            return note.read_text() != newest
        note.parent.mkdir(parents=True, exist_ok=True)
        note.write_text(newest)
    return False
