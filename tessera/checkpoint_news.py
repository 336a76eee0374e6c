"""Decides when callbacks hear of a checkpoint: once, after its step, and when it can be read where they are told."""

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
"""Older checkpoints that have not reached the driver's folder are given up: the nodes delete them, too."""


class CheckpointNews:
    """The checkpoints of one run in the store `url`."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._folder = local_path(url)
        self._awaited: list[CheckpointId] = []
        self._told: CheckpointId | None = None

    def completed(self, folder: str) -> None:
        """Note that a participant has written the manifest of the checkpoint with this name."""
        if (id := CheckpointId.parse(folder)) is not None:
            self._awaited = sorted({*self._awaited, id})[-MOST_AWAITED:]

    def find_unreported(self, run_id: str, first_step: int, *, has_ended: bool) -> None:
        """Note the run's checkpoints from that step on whose writers have died before they could report them.

        A bucket is asked only at the end, since the driver must not wait for it while it watches the run.
        """
        if self._folder is None and not has_ended:
            return
        with contextlib.suppress(ValueError):  # the store is away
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
        """Nodes without a shared folder write to their own disks, from which the driver's folder is filled later."""
        return self._folder is None or os.path.exists(os.path.join(self._folder, id.manifest))
