"""Reads the `.bin` files of nanoGPT and llm.c by ranges, where they are.

nanoGPT writes 16-bit ids and nothing else. llm.c begins with 256 integers: a magic number, a version and the number of
ids. Neither has a hash, so the fingerprint of a large corpus is taken from its size and from samples of it.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from checkpoint.storage.store import Store
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.bin_files import BinFiles
from orchestrator.data.corpus.files import readable
from orchestrator.data.digest import digest, digest_all
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import corpus_fingerprint
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.stored.given_ids import check_ids, tokenizer_of_ids
from orchestrator.data.stored.joined_ids import JoinedIds
from orchestrator.data.stored.place import Place, side_by_side
from orchestrator.data.tokens.id_store import CorpusRecord, Tokens
from orchestrator.data.tokens.tokenised import Tokenised

_HEADER_BYTES = 1024
_LLM_C = {(20240520, 1): "<u2", (20240801, 7): "<u4"}
"""Magic number and version -> type of the ids: GPT-2's and Llama 3's."""
_LLM_C_DATES = range(20240101, 20300101)
"""The range of llm.c's magic numbers. Its other files, such as weights, begin with a date, too."""
_HASHED_TOKENS = 2**20
"""Up to this many, the fingerprint is that of all."""
_SAMPLES = 64
_SAMPLE_TOKENS = 1024
_SCANNED_TOKENS = 2**27
"""Up to this many on a disk, all are compared with the vocabulary at the start. Others are when they are read."""
_TOKENS_AT_ONCE = 2**22


@dataclass(frozen=True)
class _File:
    name: str
    offset: int
    dtype: np.dtype[Any]
    tokens: int


def open_bin_ids(corpus: BinFiles, config: DataConfig, notes: Notes) -> Tokenised:
    """Return the ids of the files, one after the other. Raises DataError."""
    listing = corpus.listing
    tokenizer = tokenizer_of_ids(config)
    folder, slash, _ = (listing.folder + listing.names[0]).rpartition("/")
    root = listing.folder or (folder + slash if len(listing.names) == 1 else "")
    place = Place(Store(listing.file_system, root), corpus.source)
    with readable(f"data.source '{corpus.source}'"):
        sizes = [(one.path.removeprefix(root), one.size) for one in map(listing.describe, listing.names)]
    files = list(side_by_side(partial(_file, place), sizes))
    for file in files:
        notes.add(Topic.TAKEN, f"{8 * file.dtype.itemsize}-bit token ids", file.name)

    def read(piece: int, start: int, stop: int) -> Tokens:
        file = files[piece]
        content = place.part(file.name, *(file.offset + at * file.dtype.itemsize for at in (start, stop)))
        return check_ids(np.frombuffer(content, file.dtype), tokenizer.vocab_size, root + file.name)

    ids = JoinedIds([file.tokens for file in files], read, np.dtype("<u4"))
    if place.store.is_local and _HASHED_TOKENS < len(ids) <= _SCANNED_TOKENS:
        for start in range(0, len(ids), _TOKENS_AT_ONCE):
            ids[start : start + _TOKENS_AT_ONCE]
    record = CorpusRecord(
        tokens=len(ids),
        documents=0,
        bytes=0,
        vocab_size=tokenizer.vocab_size,
        dtype=ids.dtype.str,
        fingerprint=corpus_fingerprint(_sampled_hash(ids), digest(tokenizer.fingerprint)),
        tokenizer=tokenizer.dump(),
        check="",
        tokenizer_settings=dict(tokenizer.settings),
        has_given_ids=True,
    )
    return Tokenised(record, ids, notes=notes, is_remote=not place.store.is_local)


def _file(place: Place, name_and_size: tuple[str, int]) -> _File:
    name, size = name_and_size
    beginning = place.part(name, 0, min(size, _HEADER_BYTES)) if size else b""
    where = f"{name} of '{place.source}'"
    magic, version, count = np.frombuffer(beginning[:12].ljust(12, b"\0"), "<i4").tolist()
    if (magic, version) in _LLM_C:
        file = _File(name, _HEADER_BYTES, np.dtype(_LLM_C[magic, version]), count)
        if size != file.offset + count * file.dtype.itemsize:
            raise DataError(f"{where} has {size:,} bytes, but its header says {count:,} token ids; write it again.")
        return file
    if magic in _LLM_C_DATES and 0 <= version < 256:
        raise DataError(f"{where} is a file of llm.c, but not one of token ids to train on; leave it out.")
    if size % 2:
        raise DataError(f"{where} has an odd number of bytes, so it has no 16-bit token ids; write it again.")
    halves = np.frombuffer(beginning, "<u2")
    if len(halves) >= 64 and halves[1::2].max() <= 3 < halves[::2].max() and np.mean(halves[1::2] == 0) > 0.5:
        raise DataError(
            f"{where} seems to have ids of 32 or 64 bits and no header; write them as uint16 as nanoGPT does, or with "
            "the header of llm.c."
        )
    return _File(name, 0, np.dtype("<u2"), size // 2)


def _sampled_hash(ids: JoinedIds) -> str:
    if len(ids) <= _HASHED_TOKENS:
        return digest(ids[:].tobytes())
    starts = [(len(ids) - _SAMPLE_TOKENS) * number // (_SAMPLES - 1) for number in range(_SAMPLES)]
    return digest_all([str(len(ids)), *side_by_side(lambda at: ids[at : at + _SAMPLE_TOKENS].tobytes(), starts)])
