"""The checkpoints that wait for an evaluation, in a run with `checkpoint.evaluated_every`.

The first checkpoint of each period of that many commits is evaluated. A file in the store says how far that has got.
So whoever deletes checkpoints can spare those that wait, and a driver that replaces another one repeats nothing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from checkpoint.catalog import CatalogEntry, CheckpointState
from checkpoint.config import CheckpointConfig
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store

FILE = "evaluated"
MAX_WAITING = 8
"""The most checkpoints that may wait. Beyond that, the oldest stays, since it is being read, and so do the newest."""


def evaluated_commit(store: Store, rules: CheckpointConfig) -> int:
    """Return the commit up to which no checkpoint waits any more. Raises StoreError."""
    with contextlib.suppress(FileNotFoundError, ValueError):
        return int(store.read(FILE, 0, 32))
    return rules.first_commit


def mark_evaluated(store: Store, commit: int) -> None:
    """Note that no checkpoint up to this commit waits any more. Raises StoreError."""
    store.put(FILE, str(commit).encode())


def waiting_checkpoints(found: Iterable[CatalogEntry], rules: CheckpointConfig, evaluated: int) -> list[CheckpointId]:
    """Return the checkpoints to evaluate after the commit `evaluated`, in order.

    If a rollback has left several timelines in one period, the later timeline counts.
    """
    every = rules.evaluated_every
    good = [
        entry.id for entry in found if entry.state is CheckpointState.GOOD and entry.id.timeline >= rules.first_timeline
    ]
    firsts: dict[int, CheckpointId] = {}
    for id in sorted(good, key=lambda id: (-id.timeline, id.commit)):
        firsts.setdefault(id.commit // every, id)
    waiting = [firsts[period] for period in sorted(firsts) if period > evaluated // every]
    return waiting[:1] + waiting[1:][1 - MAX_WAITING :]


def spared_for_evaluation(store: Store, found: Iterable[CatalogEntry], rules: CheckpointConfig) -> set[CheckpointId]:
    """Return the checkpoints that retention keeps for their evaluation. Raises StoreError."""
    if not rules.evaluated_every:
        return set()
    return set(waiting_checkpoints(found, rules, evaluated_commit(store, rules)))
