"""The last phase of `tessera tokenize`: each task writes one shard, or one file of a table.

The lengths of all segments are known by now, so a task gets exactly the ids that one process would put there.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from orchestrator.data.digest import digest
from orchestrator.data.stored.merkle_blocks import pack_blocks
from orchestrator.data.stored.work_files import Extent, Span, WorkFiles


@dataclass(frozen=True)
class Cut:
    """A file to be written."""

    file: str
    span: Span
    tokens: int = 0
    """Those of a shard, without the one that it repeats; 0 for a table."""


def write_cut(work: WorkFiles, dtype: str, cut: Cut) -> tuple[Extent, bool]:
    """Return the whole file with its hash for the manifest, and whether an earlier attempt has written it.

    Raises DataError and StoreError.
    """
    name = cut.file.partition(".")[0] + "-final"
    if finished := work.recall(name, Extent):
        return finished, True
    content = work.read_span(cut.span)
    content, hashed = (
        pack_blocks(np.frombuffer(content, dtype), cut.tokens) if cut.tokens else (content, digest(content))
    )
    work.store.put(cut.file, content)
    written = Extent(cut.file, 0, len(content), hashed)
    work.remember(name, written, [written])
    return written, False
