"""Finds the checkpoint that a user means by a store, a run's output folder, or the folder of one checkpoint.

Commands such as `tessera export` take such a *place* as their argument. `find_checkpoint` resolves it to a store, if
necessary through the run's report, and then chooses a checkpoint in that store.

    STORE                         its newest good checkpoint, or the best one
    STORE/t0000-c0000000120       exactly this checkpoint
    FOLDER with checkpoints/      that store
    FOLDER with report.json       the store that the report names, and there the checkpoints of that run
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection
from dataclasses import dataclass

from checkpoint.catalog import CatalogEntry, checkpoint_ids, inspect
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import NoCheckpointError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import MANIFEST, CheckpointId
from checkpoint.storage.store import Store
from checkpoint.storage.urls import local_path
from orchestrator.artifacts.saved.best import best_checkpoint
from orchestrator.artifacts.saved.choice import MODELS, choose_checkpoint
from orchestrator.artifacts.saved.kept_stores import store_named
from orchestrator.artifacts.saved.places import nearby
from orchestrator.artifacts.seals.doubts import Doubts, newest_undoubted, own_public_key
from sharding.pretrained.hub import hub_name_in
from sharding.pretrained.unreadable_models import has_gguf, other_weights

REPORT = "report.json"
MAX_REPORT_BYTES = 256 << 20


@dataclass(frozen=True)
class Found:
    """The chosen checkpoint, and the newer ones that were passed over."""

    store: Store
    url: str
    """The URL of the store."""
    manifest: Manifest
    passed_over: list[CatalogEntry]
    """Newer ones that cannot be used."""
    newest: CheckpointId | None = None
    """The newest checkpoint, if this one was taken instead because it is the best."""


def find_checkpoint(
    place: str, commit: int | None = None, skip: Collection[CheckpointId] = (), *, best: bool = True
) -> Found:
    """Return the checkpoint of a commit, or else the newest good one that is not in `skip`. Raises CheckpointError.

    With `best`, the best checkpoint takes the place of the newest one, if the training has kept it.
    """
    if hub_name_in(place):  # as a store, it would be read over HTTP, whatever HF_HUB_OFFLINE says
        raise NoCheckpointError(f"{place} is a model's page on the Hub, and no folder of checkpoints.")
    place = store_named(place)
    folder = local_path(place)
    parent, slash, name = (place if folder is None else os.path.abspath(folder)).rstrip("/").rpartition("/")
    try:
        if (id := CheckpointId.parse(name)) is not None:
            if commit not in (None, id.commit):
                raise NoCheckpointError(f"it is the checkpoint of commit {id.commit}, not of {commit}.")
            return _chosen(parent or slash, id.commit, id.timeline)
        url, run = _store_at(place)
        if commit is not None:
            return _chosen(url, commit, None)
        store = Store.open(url)
        others = {id for id in checkpoint_ids(store) if run and _run_of(store, id) not in (run, None)}
        doubt = Doubts(store, own_public_key)
        newest, unusable = newest_undoubted(store, doubt, {*skip, *others}, "--commit ")
        chosen, lacking = best_checkpoint(store, newest, doubt, skip) if best else (newest, [])
        return Found(store, url, chosen, unusable + lacking, newest.id if chosen is not newest else None)
    except NoCheckpointError as error:
        raise NoCheckpointError(f"{place}: {error}") from None


def _chosen(url: str, commit: int, timeline: int | None) -> Found:
    store = Store.open(url)
    choice = CheckpointConfig(resume_commit=commit, resume_timeline=timeline)
    return Found(store, url, *choose_checkpoint(store, choice, frozenset()))


def _store_at(place: str) -> tuple[str, str]:
    """Return the URL of the store, and the run whose checkpoints are meant; empty for all."""
    store = Store.open(place)
    if checkpoint_ids(store):
        return place, ""
    if checkpoint_ids(Store.open(inside := f"{place.rstrip('/')}/checkpoints")):
        return inside, ""
    if store.exists(REPORT):
        return _store_of_run(place, store.read(REPORT, 0, MAX_REPORT_BYTES))
    if store.exists(MANIFEST):
        raise NoCheckpointError("the folder of a checkpoint must keep its name, such as t0000-c0000000120.")
    if (folder := local_path(place)) is not None and not os.path.isdir(folder):
        raise NoCheckpointError("there is no such folder.")
    if folder is not None and has_gguf(folder):
        raise NoCheckpointError(f"there is no checkpoint. {other_weights(folder)}")
    raise NoCheckpointError("there is no checkpoint. Name the folder that the run printed at its end, after `Model:`.")


def _store_of_run(place: str, content: bytes) -> tuple[str, str]:
    """Return the URL of the store that a run's report names, and the run's id. The store may have moved since."""
    try:
        report = json.loads(content)
        run = str(report["run_id"])
        named = str(report["config"]["checkpoint"]["url"])
    except ValueError, LookupError, TypeError, RecursionError:
        raise NoCheckpointError(f"there is no checkpoint, and {REPORT} does not say where they are.") from None
    # A run with keepers has its checkpoints on the members' disks, and this machine's store is found by the run's id.
    if report["config"]["checkpoint"].get("keepers") and (kept := store_named(run)) != run:
        return kept, run
    if not named:
        raise NoCheckpointError("this run has written no checkpoints.")
    path = local_path(named)
    if path is None:
        urls = [named]
    else:
        folders = (path, f"{MODELS}/{os.path.basename(path)}")
        urls = [url for folder in folders for url in nearby(folder, place)]
    for url in urls:
        store = Store.open(url)
        if any(_run_of(store, id) == run for id in checkpoint_ids(store)):
            return url, run
    raise NoCheckpointError(f"no checkpoint of this run was found in its checkpoint.url, {named}. Name their folder.")


def _run_of(store: Store, id: CheckpointId) -> str | None:
    manifest = inspect(store, id).manifest
    return None if manifest is None else manifest.run
