"""Reads other trainers' files of token ids in place, range by range, without copying them into the cache.

`token_files.py` has their layouts. Some mark the ends of documents only in an index, and then an end token is inserted
after each document as it is read. No layout stores a hash, so the fingerprint of a large corpus is taken from its size
and from samples of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from checkpoint.storage.store import Store
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.bin_files import BinFiles, index_name
from orchestrator.data.corpus.files import readable
from orchestrator.data.digest import digest, digest_all
from orchestrator.data.fingerprint import corpus_fingerprint
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.stored.given_ids import tokenizer_of_ids
from orchestrator.data.stored.joined_ids import JoinedIds
from orchestrator.data.stored.place import Place, side_by_side
from orchestrator.data.stored.token_files import TokenFile, open_token_file
from orchestrator.data.tokens.id_store import CorpusRecord, Tokens, check_ids
from orchestrator.data.tokens.tokenised import Tokenised
from orchestrator.data.tokens.tokenizer import SubwordTokenizer, Tokenizer

_HASHED_TOKENS = 2**20
"""Up to this many tokens, the fingerprint covers all of them."""
_SAMPLES = 64
_SAMPLE_TOKENS = 1024
_SCANNED_TOKENS = 2**27
"""Up to this many local tokens are all checked against the vocabulary at the start; others when they are read."""
_TOKENS_AT_ONCE = 2**22


@dataclass(frozen=True)
class FileIds:
    """The ids of one file as a model gets them. Its methods raise DataError."""

    place: Place
    file: TokenFile
    vocab_size: int
    added_end: int | None
    """The id that is put after each document, if only the file's index says where they end."""

    @property
    def tokens(self) -> int:
        """The number of ids, with the added ones."""
        return self.file.tokens + (0 if self.added_end is None else self.file.documents)

    def stored(self, start: int, stop: int) -> Tokens:
        """Return a range of the ids in the file, without added ones."""
        where = f"{self.file.name} of '{self.place.source}'"
        return check_ids(self.file.read(self.place, start, stop), self.vocab_size, where).astype("<u4")

    def ends(self, first: int, stop: int) -> Tokens:
        """Return the ends in the file of a range of its documents."""
        assert self.file.ends is not None
        ends = self.file.ends(first, stop)
        if (np.diff(ends, prepend=0, append=self.file.tokens) < 0).any():
            raise self.place.damaged(index_name(self.file.name))
        return ends

    def read(self, start: int, stop: int) -> Tokens:
        """Return a range of the ids, with the added ones.

        With the stored documents `a b | c` and the added end E, the ids are `a b E c E`, and `_added_at` is [2, 4].
        `before` and `until` count the added ids before `start` and before `stop`, which gives the stored range.
        """
        if self.added_end is None:
            return self.stored(start, stop)
        before, until = np.searchsorted(self._added_at, (start, stop)).tolist()
        places = self._added_at[before:until] - start - np.arange(until - before)
        return np.insert(self.stored(start - before, stop - until), places, self.added_end)

    @cached_property
    def _added_at(self) -> Tokens:
        places: Tokens = self.ends(0, self.file.documents) + np.arange(self.file.documents)
        return places


class JoinedFiles(JoinedIds):
    """The ids of several files, one after the other."""

    def __init__(self, files: Sequence[FileIds]) -> None:
        self.files = files
        super().__init__([file.tokens for file in files], self._read_file, np.dtype("<u4"))

    def _read_file(self, number: int, start: int, stop: int) -> Tokens:
        return self.files[number].read(start, stop)


def open_files(
    corpus: BinFiles, config: DataConfig, tokenizer: Tokenizer, notes: Notes, adds_ends: bool = True
) -> list[FileIds]:
    """Return the ids of each file. Without `adds_ends` they are as stored, whatever an index says. Raises DataError."""
    listing = corpus.listing
    folder, slash, _ = (listing.folder + listing.names[0]).rpartition("/")
    root = listing.folder or (folder + slash if len(listing.names) == 1 else "")
    place = Place(Store(listing.file_system, root), corpus.source)

    def open_file(name: str) -> FileIds:
        entry = listing.describe(name)
        file = open_token_file(place, entry.path.removeprefix(root), entry.size, config.id_type, tokenizer.vocab_size)
        return FileIds(place, file, tokenizer.vocab_size, _missing_end(place, file, tokenizer) if adds_ends else None)

    with readable(f"data.source '{corpus.source}'"):
        files = list(side_by_side(open_file, listing.names))
    for ids in files:
        writer = f" of {ids.file.writer}" if ids.file.writer else ""
        added = "" if ids.added_end is None else f", with the id {ids.added_end} added after each document"
        notes.add(Topic.TAKEN, f"{8 * ids.file.dtype.itemsize}-bit token ids{writer}{added}", ids.file.name)
    return files


def _missing_end(place: Place, file: TokenFile, tokenizer: Tokenizer) -> int | None:
    """Return the tokenizer's end of a document if a file has none, as Megatron's without `--append-eod`."""
    if not (file.documents and file.tokens and isinstance(tokenizer, SubwordTokenizer)):
        return None
    first = int(file.read(place, 0, 1)[0])
    last = int(file.read(place, file.tokens - 1, file.tokens)[0])
    has_ends = tokenizer.separator in (first, last) or (last in tokenizer.special_ids and last != tokenizer.unknown)
    return None if has_ends else tokenizer.separator


def open_bin_ids(corpus: BinFiles, config: DataConfig, notes: Notes, adds_ends: bool = True) -> Tokenised:
    """Return the ids of the files, one after the other. `adds_ends` is that of `open_files`. Raises DataError."""
    tokenizer = tokenizer_of_ids(config)
    files = open_files(corpus, config, tokenizer, notes, adds_ends)
    is_local = files[0].place.store.is_local
    ids = JoinedFiles(files)
    if is_local and _HASHED_TOKENS < len(ids) <= _SCANNED_TOKENS:
        for start in range(0, len(ids), _TOKENS_AT_ONCE):
            ids[start : start + _TOKENS_AT_ONCE]  # reading checks the ids against the vocabulary
    documents = [file_ids.file.documents for file_ids in files if file_ids.tokens]
    record = CorpusRecord(
        tokens=len(ids),
        documents=sum(documents) if all(documents) else 0,
        bytes=0,
        vocab_size=tokenizer.vocab_size,
        dtype=ids.dtype.str,
        fingerprint=corpus_fingerprint(_sampled_hash(ids), digest(tokenizer.fingerprint)),
        tokenizer=tokenizer.dump(),
        check="",
        tokenizer_settings=dict(tokenizer.settings),
        has_given_ids=True,
    )
    return Tokenised(record, ids, notes=notes, is_remote=not is_local)


def _sampled_hash(ids: JoinedIds) -> str:
    if len(ids) <= _HASHED_TOKENS:
        return digest(ids[:].tobytes())
    starts = [(len(ids) - _SAMPLE_TOKENS) * number // (_SAMPLES - 1) for number in range(_SAMPLES)]
    return digest_all([str(len(ids)), *side_by_side(lambda at: ids[at : at + _SAMPLE_TOKENS].tobytes(), starts)])
