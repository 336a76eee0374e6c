"""Finds the best checkpoint of a training run, which its newest manifest names."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection
from dataclasses import replace

from checkpoint.catalog import CatalogEntry, CheckpointState, checkpoint_ids, inspect
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from orchestrator.config.run_config import RunConfig
from orchestrator.saved.changed_settings import is_same_corpus, saved_settings

VALIDATION_SETTINGS = ("seed", "microbatch_size", "validation_microbatches")
"""With another value of one of these settings of `train`, validation losses cannot be compared."""


def best_checkpoint(
    store: Store, newest: Manifest, doubt: Callable[[Manifest], Exception | None], skip: Collection[CheckpointId]
) -> tuple[Manifest, list[CatalogEntry]]:
    """Return the best checkpoint. If it cannot be used, return the newest one and an entry that says why.

    `doubt` returns why a manifest may be forged, and `skip` has those that turned out to be damaged. Raises StoreError.
    """
    id = newest.best.checkpoint if newest.best else None
    if id is None or id == newest.id or id in skip:
        return newest, []
    problem = "it is not in this folder. If the run has resumed from another folder, name that one."
    if id in checkpoint_ids(store):
        found = inspect(store, id)
        if found.manifest is None or found.state is not CheckpointState.GOOD:
            problem = found.problems[0] if found.problems else f"it is {found.state.value}."
        elif not (problem := str(doubt(found.manifest) or "")):
            return found.manifest, []
    return newest, [CatalogEntry(id, CheckpointState.DAMAGED, None, (f"it is the best checkpoint, but {problem}",))]


def resumed_best(manifest: Manifest, config: RunConfig) -> str:
    """Return `checkpoint.resumed_best` of a run that resumes from this checkpoint."""
    best = manifest.best
    before = saved_settings(manifest).get("train", {})
    if best is None or not (config.train.tracks_best and config.site.trains and is_same_corpus(manifest, config)):
        return ""
    if any(before.get(name) != getattr(config.train, name) for name in VALIDATION_SETTINGS):
        return ""
    return json.dumps(replace(best, last_commit=0).to_json())
