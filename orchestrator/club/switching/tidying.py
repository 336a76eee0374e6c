"""A waiting lab gets the small files of each new checkpoint by mail, and has no participant that deletes old ones."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from actors.club.agreed_file import requested_commits
from actors.participant.storage.state_dir import KEPT
from checkpoint.catalog import checkpoint_ids
from checkpoint.format.names import CheckpointId
from checkpoint.kept import has_wish
from checkpoint.retention import RetentionPolicy, outdated, recent_catalog
from checkpoint.sealing.requests import awaited_checkpoints
from checkpoint.storage.store import Store
from orchestrator.club.folder.settings import as_noticed
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import pinned_checkpoints
from orchestrator.club.log.head import stored_head
from orchestrator.club.log.run_rules import commit_of
from orchestrator.config.run_config import RunConfig


class Tidying:
    """Deletes outdated checkpoints of which this lab has no data. Only a run can tell whether data may go."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._store = Store.open(str(folder / KEPT))
        self._seen: list[CheckpointId] = []

    def look(self, notice: Notice, now: float, needed: Collection[CheckpointId]) -> None:
        """Tidy up if a checkpoint has come. Those of `needed` stay. Raises OSError, StoreError."""
        store = self._store
        ids = sorted(checkpoint_ids(store))
        if ids == self._seen:
            return
        rules = as_noticed(RunConfig(), notice).checkpoint
        # The mail would bring the newest two again.
        policy = RetentionPolicy(max(2, rules.keep_last), rules.keep_every_n, 3600 * rules.keep_hours)
        pinned = pinned_checkpoints(notice.versions)
        first = notice.versions[-1].first_timeline
        wanted = self._wanted_commits()
        awaited = awaited_checkpoints(store)
        for id in outdated(recent_catalog(store, policy), policy, now):
            is_needed = id in needed or id.folder in pinned or id.timeline < first or id.commit in wanted
            is_needed |= id in awaited or has_wish(store, id)
            if not is_needed and not any(path.endswith(".distcp") for path in store.files(id.folder)):
                store.delete([id.manifest])  # a reader must not take the rest for a checkpoint
                store.delete_folder(id.folder)
        self._seen = ids

    def _wanted_commits(self) -> set[int | None]:
        """Return those to which the trustees may send the training back. Only a lab with the manifest can sign that."""
        requested = requested_commits(self._folder)  # first, since a request leaves it once it is agreed
        head = stored_head(self._folder)
        return {*requested, *map(commit_of, head.state.run_settings if head else ())}
