"""The trustees send a training back to a checkpoint that its present run cannot load, so the labs switch to it.

A run returns by itself only to its own checkpoints, and only with all its labs. A switch cannot be undone, so the labs
first tell each other which parts of the checkpoint they have. If no cut has them all, the run settles the request as
it does for any checkpoint that is gone, and trains on.
"""

from __future__ import annotations

from collections.abc import Sequence

from actors.steps.consensus.timeline import timeline_of
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.kept import data_files
from checkpoint.sealing.format.charter import Charter
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.storage.store import Store
from orchestrator.club.formats.charters import trustee_name
from orchestrator.club.log.run_rules import commit_of
from orchestrator.club.log.state import ClubState
from orchestrator.club.switching.rule import WayBack


def last_return(state: ClubState) -> tuple[int, int] | None:
    """Return the number and the commit of the newest request to go back that the present run has to settle."""
    commits = map(commit_of, state.run_settings)
    return max(((number, commit) for number, commit in enumerate(commits) if commit is not None), default=None)


def leads_to_run(state: ClubState, rollbacks: Sequence[tuple[int, int]], id: CheckpointId) -> bool:
    """Whether the training has gone through a checkpoint and not given it up, given the present run's rollbacks."""
    notice = state.notice
    if id.timeline >= notice.first_timeline:
        return id.timeline == timeline_of(tuple(rollbacks), id.commit, notice.first_timeline)
    resumed = CheckpointId(notice.settings.get("checkpoint.resume_timeline") or 0, notice.first_commit)
    if any(commit < id.commit for _, commit in rollbacks) or id > resumed or notice.in_training is None:
        return False
    if (parent := notice.parent) is not None and id.folder == parent.checkpoint:  # every cut has begun with it
        return True
    is_given_up = any(id.timeline < timeline and commit < id.commit for timeline, commit in state.branches)
    return id == resumed or (id.timeline >= notice.in_training.first_timeline and not is_given_up)


def way_back(number: int, manifest: Manifest, store: Store, charters: Sequence[Charter]) -> WayBack:
    """Return what a lab has of the checkpoint of a request. Raises CheckpointError, StoreError."""
    id = manifest.id
    here = store.files(id.folder)
    parts = [data_files(id, stage.stage, part) for stage in manifest.stages for part in stage.parts]
    lacking = tuple(place for place, paths in enumerate(parts) if not all(path in here for path in paths))
    terms = load_keys(store, manifest).terms
    trustees = tuple(sorted(trustee_name(charters, key) for key in terms.trustees))
    return WayBack(number, id.timeline, id.commit, manifest.digest, lacking, trustees, terms.threshold)
