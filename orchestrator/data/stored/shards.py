"""Reads the token shards that `tessera tokenize` has written, by ranges, from a disk or a URL.

Opening them reads only the manifest, which lists their files and hashes (`shard_format.py`). The tokenizer and the
tables are read on first use. All that is read is checked against the manifest. A *copy* is a document that equals an
earlier one, and a run may leave the copies out.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np

from checkpoint.format.errors import StoreError
from checkpoint.storage.retry import RetryPolicy
from checkpoint.storage.s3 import SCHEMES, client_options
from checkpoint.storage.store import Store
from checkpoint.storage.urls import local_path
from orchestrator.data.addresses import as_file_address
from orchestrator.data.config import NAMED_SOURCES
from orchestrator.data.corpus.selection import SHARDS_MANIFEST
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.stored.joined_ids import JoinedIds, without_ranges
from orchestrator.data.stored.place import NoAnswerError, Place, side_by_side
from orchestrator.data.stored.shard_format import (
    GIVEN_IDS,
    TABLE_BYTES,
    Manifest,
    parse_manifest,
    shard_name,
    table_name,
)
from orchestrator.data.tokens.id_store import CorpusRecord, Tokens, TokenSequence
from orchestrator.data.tokens.repeats import REPEAT
from orchestrator.data.tokens.tokenizer import DEFINITION_FILE, SETTINGS_FILE, Tokenizer, restore

_MANIFEST_BYTES = 2**20
"""The size of the manifest of a corpus with a trillion tokens, roughly."""
_PROBED_FILES = 16
"""Of a folder that cannot be listed, this many files are checked. Each takes a request."""
_NAMED_FILES = 3


class Shards:
    """The ids in a folder of shards, with the attributes of `Tokenised`. Each raises DataError if the store fails.

    Args:
        place: the folder.
        manifest: the folder's manifest.
        once: leave out documents that are equal to an earlier one. The manifest must have `without_copies`.
        copied: the result of `copied_ranges`, if it is known.
    """

    def __init__(self, place: Place, manifest: Manifest, *, once: bool = False, copied: Sequence[int] = ()) -> None:
        self._copied = copied
        self._place = place
        self.manifest = manifest
        self._once = once
        self._dtype = np.dtype(manifest.dtype)
        self.is_remote = not place.store.is_local
        self.separator = manifest.separator
        self.tokenizer_hash = manifest.tokenizer_hash
        self.notes = Notes({topic: kinds for topic, kinds in manifest.notes.items() if topic != Topic.TAKEN})
        counts = (once and manifest.without_copies) or manifest.whole
        self.record = CorpusRecord(
            counts.tokens,
            counts.documents,
            counts.bytes,
            manifest.vocab_size,
            manifest.dtype,
            manifest.fingerprint(once=once),
            tokenizer="",
            check="",
            conversations=manifest.conversations,
            copies=0 if once else manifest.copies,
            has_given_ids=manifest.tokenizer_choice.startswith(GIVEN_IDS),
        )

    def without_copies(self, copied: Sequence[int] = ()) -> Shards:
        """Return the same shards with only the first one of equal documents. `copied` saves reading the table."""
        return Shards(self._place, self.manifest, once=True, copied=copied)

    def check_complete(self) -> None:
        """Raise DataError unless each file has the size that the manifest states. That takes one listing."""
        manifest = self.manifest
        wanted = {name: size for name, (size, _) in manifest.files.items()}
        wanted |= {shard_name(shard): manifest.file_bytes(shard) for shard in range(len(manifest.shards))}
        listed = self._place.sizes()
        if not listed.get(SHARDS_MANIFEST):  # a web server, or a bucket that only allows reading
            self._probe(wanted)
            return
        wrong = [name for name, size in wanted.items() if listed.get(name) != size]
        if not wrong:
            return
        faults = [
            f"{name} has {listed[name]:,} bytes instead of {wanted[name]:,}" if name in listed else f"{name} is missing"
            for name in wrong[:_NAMED_FILES]
        ]
        if len(wrong) > _NAMED_FILES:
            faults.append(f"and {len(wrong) - _NAMED_FILES:,} more of its {len(wanted):,} files are not whole")
        raise DataError(f"The shards at '{self._place.source}' are incomplete: {', '.join(faults)}. Copy them again.")

    def _probe(self, sizes: Mapping[str, int]) -> None:
        """Read the last byte of evenly spaced files, and of the last one, which an interrupted copy lacks first."""
        names = [name for name, size in sizes.items() if size]
        probed = names[:: -max(1, -(-len(names) // _PROBED_FILES))]
        list(side_by_side(lambda name: self._place.part(name, sizes[name] - 1, sizes[name]), probed))

    @cached_property
    def copied_ranges(self) -> Tokens:
        """The first token and the end of each run of neighbouring copies, in one row."""
        if self._copied:
            return np.array(self._copied, np.int64)
        # Where two copies touch, the edge occurs twice, and dropping it merges them.
        edges, counts = np.unique(np.append(self._copies["start"], self._copies["end"]), return_counts=True)
        ranges: Tokens = edges[counts % 2 == 1]
        return ranges

    @cached_property
    def ids(self) -> TokenSequence:
        """All token ids, shape [tokens]. Slicing them reads from the store."""
        lengths = [self.manifest.tokens_of(shard) for shard in range(len(self.manifest.shards))]
        ids = JoinedIds(lengths, self._read, self._dtype, overlap=1)
        return without_ranges(ids, self.copied_ranges[::2], self.copied_ranges[1::2]) if self._once else ids

    @cached_property
    def index(self) -> Tokens | None:
        """The length and the first counted token of each conversation; None for plain text."""
        if not self.manifest.conversations:
            return None
        index = self._table("index", np.dtype("<i4")).reshape(-1, 2)
        return np.delete(index, self._copies["number"], axis=0) if self._once else index

    @cached_property
    def repeats(self) -> Tokens:
        """The table of the documents that have an equal one; see `Tokenised`."""
        return np.empty(0, REPEAT) if self._once else self._table("repeats", REPEAT)

    @cached_property
    def tokenizer(self) -> Tokenizer:
        """The tokenizer that made the ids."""
        definition, settings = (
            self._file(name) if name in self.manifest.files else b"" for name in (DEFINITION_FILE, SETTINGS_FILE)
        )
        return restore(definition.decode(), json.loads(settings or b"{}"))

    @cached_property
    def _copies(self) -> Tokens:
        repeats = self._table("repeats", REPEAT)
        copies: Tokens = repeats[repeats["is_copy"]]
        return copies

    def _read(self, shard: int, start: int, stop: int) -> Tokens:
        """Return a range of one shard's ids. Whole blocks are fetched, since only those can be checked."""
        name = shard_name(shard)
        blocks = self.manifest.blocks_of(shard)
        block = blocks.tokens_each
        size = blocks.layout.itemsize
        first = start // block
        # A block ends with the first id of the next, so the last id needs no block of its own.
        end = max(first + 1, -(-(stop - 1) // block))
        ids = blocks.ids(self._place.part(name, first * size, end * size), first)
        if ids is None:
            raise self._place.damaged(name)
        return ids[start - first * block : stop - first * block]

    def _file(self, name: str) -> bytes:
        size, expected = self.manifest.files[name]
        try:
            content = self._place.whole(name, size)
        except FileNotFoundError:
            raise self._place.damaged(name, "is missing") from None
        if digest(content) != expected:
            raise self._place.damaged(name)
        return content

    def _table(self, kind: str, dtype: np.dtype[Any]) -> Tokens:
        """Return a table as the map of a temporary file: it may be larger than the memory."""
        with tempfile.TemporaryFile() as file:
            while (name := table_name(kind, file.tell() // TABLE_BYTES)) in self.manifest.files:
                if file.write(self._file(name)) < TABLE_BYTES:
                    break
            file.flush()
            return np.memmap(file, dtype, "r").view(np.ndarray) if file.tell() else np.empty(0, dtype)


def find_shards(source: str) -> Shards | None:
    """Return the shards that a source names, by their folder or manifest; None if it is something else.

    Raises DataError.
    """
    folder = as_file_address(source).removesuffix(f"/{SHARDS_MANIFEST}").rstrip("/")
    is_named = source in ("", *NAMED_SOURCES) or (source.startswith("hf:") and "://" not in source)
    is_remote = local_path(folder) is None
    if is_named or (is_remote and any(mark in folder for mark in "*?")):
        return None
    # Try S3 anonymously first: a public bucket needs no key, and would refuse a stranger's key for another service.
    openers = (_without_key, Store.open) if folder.startswith(SCHEMES) else (Store.open,)
    for open_store in openers:
        try:
            place = Place(open_store(folder, None), source)
            first = Place(open_store(folder, RetryPolicy(max_attempts=2 if is_remote else 1)), source)
            content = first.whole(SHARDS_MANIFEST, _MANIFEST_BYTES)
        except NoAnswerError:
            raise
        except FileNotFoundError, StoreError, DataError:  # the search for files says what is wrong with a source
            continue
        if is_remote and b'"shard_tokens"' not in content:  # some servers have a page for every path
            return None
        return Shards(place, parse_manifest(content, source))
    return None


def _without_key(url: str, retry: RetryPolicy | None) -> Store:
    """Open a folder of S3 for requests that are not signed. No credential is looked for. Raises StoreError."""
    import fsspec

    try:
        files, root = fsspec.core.url_to_fs(url, anon=True, **client_options())
    except (ImportError, ValueError) as error:
        raise StoreError(str(error)) from error
    return Store(files, root, retry)
