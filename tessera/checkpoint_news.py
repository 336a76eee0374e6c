"""Decides when a run's callbacks get `on_checkpoint`: once, after its step, and only when its path can be read.

Participants report a checkpoint when its manifest is written. That may be before the callbacks have seen its step, or
before it has been copied to the driver's folder. So the `Watcher` queues it here, and polls `due`.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from checkpoint.catalog import CheckpointState, checkpoint_ids, inspect
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from checkpoint.storage.urls import local_path
from tessera.callbacks import Checkpoint

MOST_AWAITED = 16
"""The most checkpoints in the queue. Older ones that have not arrived are dropped: the nodes delete them, too."""


class CheckpointNews:
    """The queue of one run's checkpoints, in the store `url`, that the callbacks have not been told of yet."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._folder = local_path(url)  # None for a bucket
        self._awaited: list[CheckpointId] = []
        self._told: CheckpointId | None = None
        """The newest checkpoint that `due` has yielded. No older one is yielded after it."""

    def completed(self, folder: str) -> None:
        """Queue the checkpoint with this folder name, whose manifest a participant has written."""
        if (id := CheckpointId.parse(folder)) is not None:
            self._awaited = sorted({*self._awaited, id})[-MOST_AWAITED:]

    def find_unreported(self, run_id: str, first_step: int, *, has_ended: bool) -> None:
        """Search the store for the run's checkpoints from `first_step` on, and queue them.

        That finds those whose writers died before they could report them. A bucket is searched only at the end, since
        the driver must not wait for it while it watches the run.
        """
        if self._folder is None and not has_ended:
            return
        with contextlib.suppress(ValueError):  # the store cannot be reached
            store = Store.open(self._url)
            for id in checkpoint_ids(store):
                if id.commit < first_step or self._is_told(id):
                    continue
                entry = inspect(store, id)
                if entry.state is CheckpointState.GOOD and entry.manifest and entry.manifest.run == run_id:
                    self.completed(id.folder)

    def due(self, step: float) -> Iterator[Checkpoint]:
        """Yield the new checkpoints up to this step, the oldest first."""
        for id in list(self._awaited):
            if self._is_told(id):
                self._awaited.remove(id)
            elif id.commit <= step and self._has_arrived(id):
                self._told = id
                yield Checkpoint(id.commit, f"{self._url.rstrip('/')}/{id.folder}", self._url)

    def _is_told(self, id: CheckpointId) -> bool:
        return self._told is not None and id <= self._told

    def _has_arrived(self, id: CheckpointId) -> bool:
        """Whether the checkpoint can be read at the store's path.

        Nodes without a shared folder write to their own disks, from which the driver's folder is filled later.
        """
        return self._folder is None or os.path.exists(os.path.join(self._folder, id.manifest))
