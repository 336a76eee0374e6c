"""Chooses one of the checkpoints that runs have saved."""

from __future__ import annotations

from checkpoint.catalog import CatalogEntry, CheckpointState, checkpoint_ids, inspect, newest_good
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import NoCheckpointError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store

MODELS = "models"
"""This folder in `telemetry.output` has one store for each training run without `checkpoint.url`."""


def choose_checkpoint(
    store: Store, settings: CheckpointConfig, skip: frozenset[CheckpointId]
) -> tuple[Manifest, list[CatalogEntry]]:
    """Return the checkpoint that the settings name, or else the newest good one and the unusable ones after it.

    Raises CheckpointError.
    """
    if settings.resume_commit is None:
        return newest_good(store, skip=skip.__contains__)
    wanted = [
        id
        for id in checkpoint_ids(store)
        if id.commit == settings.resume_commit and settings.resume_timeline in (None, id.timeline)
    ]
    entries = [inspect(store, id) for id in wanted]
    for entry in entries:
        if entry.state is CheckpointState.GOOD and entry.manifest is not None:
            return entry.manifest, []
    if entries:
        raise NoCheckpointError(
            f"the checkpoint of commit {settings.resume_commit} is unusable: {entries[0].problems[0]}"
        )
    commits = ", ".join(str(commit) for commit in sorted({id.commit for id in checkpoint_ids(store)}))
    raise NoCheckpointError(
        f"there is no checkpoint of commit {settings.resume_commit}"
        + (f" in timeline {settings.resume_timeline}" if settings.resume_timeline is not None else "")
        + (f". There are those of commit {commits}." if commits else ".")
    )
