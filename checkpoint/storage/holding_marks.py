"""Who has held which layers, as a store remembers it: in each manifest, and in a mark for every assignment.

A run can limit the share of the model that a participant (by its key) or a group ever receives, also across resumes.

A mark is an empty file `holdings/KEY.GROUP.FIRST-STOP`. So one listing reads them all, no write can take one back, and
a run that resumes from an old checkpoint still learns what was assigned after it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from checkpoint.format.holdings import Holding, Holdings
from checkpoint.format.manifest import Manifest
from checkpoint.storage.store import Store

HOLDINGS = "holdings"
"""The folder of the marks, and the entry of `Manifest.protocol` that lists their names."""
_MARK = re.compile(r"([a-z0-9_-]{1,64})\.([a-z0-9_-]{0,64})\.([0-9]{1,5})-([0-9]{1,5})")


def marks_of(holdings: Iterable[Holding]) -> list[str]:
    """Return the names of their marks."""
    return [f"{holding.key}.{holding.group}.{first}-{stop}" for holding in holdings for first, stop in holding.spans]


def from_marks(names: Iterable[object]) -> list[Holding]:
    """Parse the names of marks. Other names, such as those of temporary files, are ignored."""
    matches = (_MARK.fullmatch(name) for name in names if isinstance(name, str))
    return [Holding(mark[1], mark[2], ((int(mark[3]), int(mark[4])),)) for mark in matches if mark]


def in_manifest(manifest: Manifest) -> list[Holding]:
    """Return what was held when a checkpoint was written; nothing if its manifest does not say."""
    names = manifest.protocol.get(HOLDINGS)
    return from_marks(names) if isinstance(names, list) else []


def stored_marks(store: Store) -> set[str]:
    """Return the names of the marks in a store. Raises StoreError."""
    return {path.rpartition("/")[2] for path in store.files(HOLDINGS)}


def marked_holdings(store: Store) -> Holdings:
    """Return what the marks in a store say. Raises StoreError."""
    return Holdings(from_marks(stored_marks(store)))


def write_marks(store: Store, names: Iterable[str]) -> None:
    """Write marks, which others may be writing too. Raises StoreError."""
    for name in names:
        store.create(f"{HOLDINGS}/{name}", b"")
