"""The second phase of `tessera tokenize`: finds equal documents among more than any one machine holds.

It is a shuffle in three rounds of tasks, of which each has about one *run* of consecutive documents in memory:

1. `sort_run` numbers the documents of a run, and sorts them into buckets by their hashes.
2. `match_bucket` keeps the documents of a bucket that have an equal one, and sorts them back into their runs.
3. `list_repeats` makes a run's rows of `Tokenised.repeats`.

Each task reads one range from each file of the round before.

A *segment* is the result of one task of the first phase (`segments.py`), and an `Extent` is a range of a working file.
Each task first looks for the receipt of an earlier attempt (`work.recall`), and writes its own last (`work.remember`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from orchestrator.data.stored.segments import DOCUMENT, Segment
from orchestrator.data.stored.work_files import Extent, WorkFiles
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.data.tokens.repeats import REPEAT

_ROW = np.dtype([*REPEAT.descr, ("hash", "<u8", 2), ("bytes", "<i4")])


@dataclass(frozen=True)
class Run:
    """The documents of consecutive segments."""

    number: int
    tables: list[Extent]
    first_document: int
    first_token: int


@dataclass(frozen=True)
class SortedRun:
    """The result of `sort_run`."""

    buckets: list[Extent]
    index: Extent
    """Its rows of `Tokenised.index`; empty for texts."""


@dataclass(frozen=True)
class RunRepeats:
    """The result of `list_repeats`."""

    table: Extent
    repeated_tokens: int
    """The tokens of the documents that have an equal one."""
    copies: int
    copied_tokens: int
    copied_bytes: int


def runs_of(segments: Iterable[Segment], id_bytes: int, run_documents: int) -> Iterator[Run]:
    """Yield runs of about `run_documents` each. `id_bytes` is the size of one id."""
    run = Run(0, [], 0, 0)
    documents = tokens = 0
    for segment in segments:
        if documents - run.first_document >= run_documents:
            yield run
            run = Run(run.number + 1, [], documents, tokens)
        run.tables.append(segment.table)
        documents += segment.documents
        tokens += (segment.ids.stop - segment.ids.start) // id_bytes
    yield run


def sort_run(work: WorkFiles, buckets: int, conversations: bool, run: Run) -> SortedRun:
    """Do round 1 for a run. Like the other rounds, it raises DataError and StoreError."""
    name = f"run-{run.number:05d}"
    if finished := work.recall(name, SortedRun):
        return finished
    documents = np.frombuffer(work.read(run.tables), DOCUMENT)
    rows = np.zeros(len(documents), _ROW)
    rows["number"] = run.first_document + np.arange(len(rows))
    rows["end"] = run.first_token + np.cumsum(documents["tokens"], dtype=np.int64)
    rows["start"] = rows["end"] - documents["tokens"]
    rows["hash"] = np.frombuffer(documents["hash"].tobytes(), "<u8").reshape(-1, 2)
    rows["is_long"] = documents["is_long"]
    rows["bytes"] = documents["bytes"]
    index = np.column_stack([documents["tokens"], documents["counted"]]).tobytes() if conversations else b""
    extents = work.write(name, [*_grouped(rows, rows["hash"][:, 0] % buckets, buckets), index])
    result = SortedRun(extents[:-1], extents[-1])
    work.remember(name, result, extents)
    return result


def match_bucket(work: WorkFiles, first_documents: Sequence[int], bucket: tuple[int, list[Extent]]) -> list[Extent]:
    """Do round 2 for a bucket: its number, and its extent of each run. Return an extent for each run."""
    number, inputs = bucket
    name = f"bucket-{number:05d}"
    if finished := work.recall(name, list[Extent]):
        return finished
    rows = np.frombuffer(work.read(inputs), _ROW)
    # Sort by hash, then by number, so that equal documents are neighbours and all but the first are copies.
    rows = rows[np.lexsort((rows["number"], *rows["hash"].T))]
    rows["is_copy"][1:] = (rows["hash"][1:] == rows["hash"][:-1]).all(axis=1)
    # Keep the copies, and the row before each, which includes their original.
    rows = rows[rows["is_copy"] | np.roll(rows["is_copy"], -1)]
    runs = np.searchsorted(first_documents, rows["number"], side="right") - 1
    extents = work.write(name, _grouped(rows, runs, len(first_documents)))
    work.remember(name, extents, extents)
    return extents


def list_repeats(work: WorkFiles, run: tuple[int, list[Extent]]) -> RunRepeats:
    """Do round 3 for a run: its number, and its extent of each bucket."""
    number, inputs = run
    name = f"repeats-{number:05d}"
    if finished := work.recall(name, RunRepeats):
        return finished
    rows = np.frombuffer(work.read(inputs), _ROW)
    rows = rows[np.argsort(rows["number"])]
    copies = rows[rows["is_copy"]]
    [table] = work.write(name, [rows[list(REPEAT.names or ())].astype(REPEAT).tobytes()])
    result = RunRepeats(table, _tokens(rows), len(copies), _tokens(copies), int(copies["bytes"].sum()))
    work.remember(name, result, [table])
    return result


def _tokens(rows: Tokens) -> int:
    return int((rows["end"] - rows["start"]).sum())


def _grouped(rows: Tokens, groups: Tokens, count: int) -> list[bytes]:
    """Return the rows of each of `count` groups."""
    ends = np.cumsum(np.bincount(groups.astype(np.int64), minlength=count))
    return [group.tobytes() for group in np.split(rows[np.argsort(groups, kind="stable")], ends[:-1])]
