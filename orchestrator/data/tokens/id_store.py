"""Tokenised corpora on disk: a flat file of token ids, and a JSON record with its description and hashes.

An entry of the cache is `<key>.tokens` and `<key>.json`. The first has the ids, then for conversations an index and the
columns, and last the table of repeated documents. The record is written last, and its hashes reveal damage.
`tokenised.py` chooses the keys and builds the entries.

    texts    | ids                | repeats |
    rows     | ids, as int32      | index: length and first counted token of each row | columns | repeats |
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import has_same_documents
from orchestrator.data.tokens.repeats import REPEAT

Tokens = npt.NDArray[Any]

UNUSED_DAYS = 30
"""Days after which an unused corpus is deleted. Fewer save disk space, more save tokenising it again."""
_TEMPORARY_DAYS = 1
_OUR_FILES = re.compile(r"[0-9a-f]{32}\.tokens|\.[0-9a-f]{32}\.(tokens|json)\.\w+\.tmp")
"""The files that `delete_unused` may delete. Records go only with their corpora, since a JSON file with a hash as its
name may belong to another program."""
_CHECKED_BLOCKS = 256
_CHECKED_BLOCK = 2**20


class TokenSequence(Protocol):
    """The ids of a corpus: an array, or what reads ranges of one from a store."""

    @property
    def dtype(self) -> np.dtype[Any]:
        """The numpy type of the ids."""

    def __len__(self) -> int: ...

    def __getitem__(self, wanted: slice, /) -> Tokens: ...


class CacheMissError(Exception):
    """The corpus is not in the cache. `damaged` is True when its files exist but are invalid."""

    def __init__(self, reason: str, *, damaged: bool) -> None:
        super().__init__(reason)
        self.damaged = damaged


@dataclass(frozen=True)
class CorpusRecord:
    """Description of a tokenised corpus."""

    tokens: int
    """Number of ids in the file, including separators."""
    documents: int
    """Documents of the corpus."""
    bytes: int
    """Bytes of their text."""
    vocab_size: int
    """One more than the largest id."""
    dtype: str
    """`<u1`, `<u2` or `<u4`; `<i4` for conversations, whose tokens are `~id` where they do not count."""
    fingerprint: str
    """A hash of the documents and their ids; see `orchestrator.data.fingerprint`."""
    tokenizer: str
    """Result of the tokenizer's `dump`."""
    check: str
    """Result of `file_check` for the file of ids."""
    tokenizer_settings: dict[str, Any] = field(default_factory=dict)
    """The tokenizer's `settings`."""
    conversations: bool = False
    """Whether each document is a sample of its own. Then the ids are followed by two more numbers for each."""
    repeats: int = 0
    """Documents that have an equal one. At its very end, the file has a `repeats.REPEAT` for each."""
    copies: int = 0
    """The number of documents that come after an equal one."""
    notes: dict[str, Any] = field(default_factory=dict)
    """`Notes.counts` of reading and encoding."""
    has_given_ids: bool = False
    """Whether the source has ids instead of text."""
    columns: list[str] = field(default_factory=list)
    """The type of each column that follows the index; see `column_store`."""
    token_columns: list[str] = field(default_factory=list)
    """The names of the columns that have a value for each token."""

    @property
    def row_noun(self) -> str:
        """What messages call a document that is a sample of its own."""
        return "row" if self.has_given_ids or self.columns else "conversation"


def dtype_for(vocab_size: int) -> np.dtype[Any]:
    """Return the smallest little-endian type for all ids."""
    if vocab_size <= 2**8:
        return np.dtype("<u1")
    return np.dtype("<u2" if vocab_size <= 2**16 else "<u4")


def check_ids(ids: Tokens, vocab_size: int, place: str) -> Tokens:
    """Return the ids. Raises DataError if one is not in the vocabulary."""
    if len(ids) and not 0 <= ids.min() <= ids.max() < vocab_size:
        raise DataError(
            f"{place} has the token id {ids.min() if ids.min() < 0 else ids.max()}, but the vocabulary has only "
            f"{vocab_size} ids; name the tokenizer that made it, such as data.tokenizer=gpt2, or without one set "
            "model.vocab_size."
        )
    return ids


def file_check(path: Path) -> str:
    """Hash a file's size and content. For a large file, only 256 MiB in evenly spaced blocks are read, to save time."""
    size = path.stat().st_size
    running = hashlib.blake2b(str(size).encode(), digest_size=16)
    blocks = min(_CHECKED_BLOCKS, -(-size // _CHECKED_BLOCK))
    whole = size <= _CHECKED_BLOCKS * _CHECKED_BLOCK
    with path.open("rb") as file:
        for number in range(blocks):
            file.seek(number * _CHECKED_BLOCK if whole else (size - _CHECKED_BLOCK) * number // (blocks - 1))
            running.update(file.read(_CHECKED_BLOCK))
    return running.hexdigest()


def paths(folder: Path, key: str) -> tuple[Path, Path]:
    """Return the paths of the file of ids and of the record."""
    return folder / f"{key}.tokens", folder / f"{key}.json"


def load(folder: Path, key: str) -> tuple[CorpusRecord, Tokens]:
    """Return the record, and the ids with their index as a read-only memory map. Raises CacheMissError."""
    ids, sidecar = paths(folder, key)
    if not (ids.exists() and sidecar.exists()):
        raise CacheMissError(f"{ids} does not exist", damaged=ids.exists() or sidecar.exists())
    try:
        stored = json.loads(sidecar.read_bytes())
        record = CorpusRecord(**stored["record"])
        valid = stored["check"] == _record_check(record) and record.check == file_check(ids)
    except (ValueError, TypeError, KeyError, OSError) as error:
        raise CacheMissError(f"{sidecar} cannot be read ({error})", damaged=True) from error
    if not valid:
        raise CacheMissError(f"{ids} does not match its record", damaged=True)
    _mark_used(ids, sidecar)
    length = record.tokens
    if record.conversations:
        length += 2 * record.documents  # the index
    mapped = np.memmap(ids, dtype=record.dtype, mode="r", shape=(length,))
    return record, mapped.view(np.ndarray)


def load_repeats(folder: Path, key: str, record: CorpusRecord) -> Tokens:
    """Return the documents that have an equal one, in order, as a read-only memory map of `REPEAT`."""
    if not record.repeats:
        return np.empty(0, REPEAT)
    path = paths(folder, key)[0]
    return np.memmap(path, REPEAT, "r", path.stat().st_size - record.repeats * REPEAT.itemsize).view(np.ndarray)


def _mark_used(*files: Path) -> None:
    """Set the access time, which many file systems do not do themselves."""
    for file in files:
        with suppress(OSError):  # the cache may be read-only
            os.utime(file, ns=(time.time_ns(), file.stat().st_mtime_ns))


def delete_unused(folder: Path) -> None:
    """Delete corpora that were not opened for `UNUSED_DAYS`, and temporary files of processes that were killed.

    The folder may contain files of others, which stay.
    """
    for path in folder.iterdir():
        if _OUR_FILES.fullmatch(path.name):
            days = _TEMPORARY_DAYS if path.suffix == ".tmp" else UNUSED_DAYS
            with suppress(OSError):
                status = path.stat()
                if time.time() - max(status.st_atime, status.st_mtime) > days * 86400:
                    if path.suffix == ".tokens":
                        path.with_suffix(".json").unlink(missing_ok=True)
                    path.unlink()


def delete_documents(folder: Path, content: str) -> None:
    """Delete the entries whose documents have this `content_hash`, whatever their tokenizer. Raises OSError."""
    for ids in folder.glob("*.tokens"):
        sidecar = ids.with_suffix(".json")
        with suppress(FileNotFoundError, ValueError, KeyError, TypeError):  # `load` rebuilds a damaged one
            if has_same_documents(json.loads(sidecar.read_bytes())["record"]["fingerprint"], content):
                ids.unlink()
                sidecar.unlink()


def save_record(folder: Path, key: str, record: CorpusRecord) -> None:
    """Write the record, which completes the corpus in the cache. Raises OSError."""
    content = json.dumps({"record": asdict(record), "check": _record_check(record)})
    with atomic_write(paths(folder, key)[1], 0o644) as file:
        file.write(content.encode())


def _record_check(record: CorpusRecord) -> str:
    """Hash a record without its empty lists, so that those which clubs have kept without columns stay valid."""
    fields = {name: value for name, value in asdict(record).items() if value != []}
    return digest(json.dumps(fields, sort_keys=True))
