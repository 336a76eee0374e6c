"""Finds the best checkpoint of a training run, which its newest manifest names.

*Best* means the lowest validation loss. A resumed run carries that record on only if its validation losses are
comparable with the earlier ones, which needs the same data, samples and loss.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from checkpoint.catalog import CatalogEntry, CheckpointState, checkpoint_ids, inspect
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.loss_settings import CODE, MEASURE, changed_setting
from checkpoint.storage.store import Store
from orchestrator.artifacts.migrations.invitations import has_earlier_invitation
from orchestrator.artifacts.saved.saved_data import is_same_corpus, validation_of
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.config.loading import as_dict
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.shareable import shareable

VALIDATION_SETTINGS = ("seed", "microbatch_size", "validation_microbatches")
"""The settings of `train` that choose the samples of a validation, unless a resume has kept the earlier ones."""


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
        entry = inspect(store, id)
        if entry.manifest is None or entry.state is not CheckpointState.GOOD:
            problem = entry.problems[0] if entry.problems else f"it is {entry.state.value}."
        elif not (problem := str(doubt(entry.manifest) or "")):
            return entry.manifest, []
    return newest, [CatalogEntry(id, CheckpointState.DAMAGED, None, (f"it is the best checkpoint, but {problem}",))]


def resumed_best(manifest: Manifest, config: RunConfig) -> str:
    """Return `checkpoint.resumed_best` of a run that resumes from this checkpoint."""
    best = manifest.best
    if best is None or not (config.train.tracks_best and config.site.trains) or why_not_comparable(manifest, config):
        return ""
    return json.dumps(replace(best, last_commit=0).to_json())


def why_not_comparable(manifest: Manifest, config: RunConfig) -> str:
    """Return the cause if the run's validation losses cannot be compared with those of a checkpoint's run."""
    if not is_same_corpus(manifest, config):
        return "other data"
    saved = saved_settings(manifest)
    train = config.train
    changed = [name for name in VALIDATION_SETTINGS if saved.get("train", {}).get(name) != getattr(train, name)]
    has_old_rules = has_earlier_invitation(config)  # all sites must decide as the release that has invited them
    # Other values of these settings do not matter if a validation still has the same samples.
    if changed and saved and train.objective == "next-token" and not has_old_rules:
        before = validation_of(saved["train"])
        if (before.validation_samples, before.validation_seed) == (train.validation_samples, train.validation_seed):
            changed = []
    if changed:
        return f"another train.{changed[0]}"
    other = other_setting(manifest, config, (*MEASURE, *CODE))
    if not (other or has_old_rules):
        other = other_context(manifest, config)
    return other and f"another {other}"


def other_setting(manifest: Manifest, config: RunConfig, keys: Iterable[str]) -> str:
    """Return the first of these settings that differs from the checkpoint's run, or an empty string."""
    return changed_setting(shareable(saved_settings(manifest)), shareable(as_dict(config)), keys)


def other_context(manifest: Manifest, config: RunConfig) -> str:
    """Return a changed setting that alters which earlier text a token attends to, or an empty string."""
    saved = saved_settings(manifest)
    for section, name in (("train", "seq_len"), ("model", "mask_documents"), ("model", "separator_id")):
        current = getattr(getattr(config, section), name)
        if saved.get(section, {}).get(name, current) != current and (
            name != "separator_id" or config.model.mask_documents
        ):
            return f"{section}.{name}"
    return ""
