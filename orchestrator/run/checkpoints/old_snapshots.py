"""Deletes snapshots that a checkpoint has replaced. Unlike checkpoints, snapshots are never sealed.

The driver deletes its participants' snapshots once the final checkpoint is saved. A starting run deletes those that
killed runs with the same store have left on this machine. *Sealed* means encrypted.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterable

from actors.interface.spec import ParticipantSpec
from actors.participant.storage.state_dir import participants_folder
from checkpoint.catalog import catalog
from checkpoint.storage.run_claims import read_claims
from checkpoint.storage.store import Store
from orchestrator.config.run_config import RunConfig
from orchestrator.run.local.run_claim import is_under_way


def delete_snapshots(specs: Iterable[ParticipantSpec]) -> None:
    """Delete the snapshots of ended participants whose folders outlive the run."""
    for spec in specs:
        if spec.folder:
            shutil.rmtree(spec.states_folder, ignore_errors=True)


def earlier_runs(config: RunConfig) -> set[str]:
    """Return the other runs that have used the store to which this one saves."""
    with contextlib.suppress(ValueError):  # claiming the store says what is wrong with it
        if config.checkpoint.url and config.site.starts_all:
            store = Store.open(config.checkpoint.url)
            saved = {entry.manifest.run for entry in catalog(store) if entry.manifest is not None}
            return (saved | set(read_claims(store))) - {config.run_id}
    return set()


def delete_dead_runs(run_ids: Iterable[str]) -> None:
    """Delete the folders that the participants of killed runs have left on this machine. Nothing can continue those."""
    for run_id in run_ids:
        with contextlib.suppress(ValueError):  # anybody who can write to the store can invent an id
            if (folder := participants_folder(run_id)).exists() and not is_under_way(run_id):
                shutil.rmtree(folder, ignore_errors=True)
