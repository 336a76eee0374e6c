"""Tokenises a corpus into shards at a URL, with one shard in memory and none on the local disk.

Each finished shard gets a receipt: the hashes of the shard, the tokenizer and the documents so far, and the lengths of
the documents that end in it. A later attempt takes the ids of those documents from the shards instead of encoding them,
so it goes through the same states as one that was never interrupted, and sees whether the source is still the same.
"""

from __future__ import annotations

import array
import json
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import IO, Any

import numpy as np

from checkpoint.format.errors import StoreError
from checkpoint.storage.retry import PATIENT
from checkpoint.storage.store import TEMPORARY_PREFIX, Store
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.conversations import Document
from orchestrator.data.corpus.corpus import Corpus, open_corpus
from orchestrator.data.corpus.files import TextFiles
from orchestrator.data.corpus.selection import SHARD_FILE, SHARDS_MANIFEST
from orchestrator.data.digest import RunningDigest, digest
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes
from orchestrator.data.stored.place import Place
from orchestrator.data.stored.shard_format import (
    TABLE_BYTES,
    Counts,
    Manifest,
    packed,
    parse_manifest,
    shard_bytes,
    shard_name,
    table_name,
    unpacked,
)
from orchestrator.data.stored.shards import Shards, find_shards
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.data.tokens.id_writing import WrittenIds, encode_documents, record_ids, text_of
from orchestrator.data.tokens.repeats import REPEAT
from orchestrator.data.tokens.tokenised import TokenizerChoice, cache_folder, documents_of, empty_source, not_copies
from orchestrator.data.tokens.tokenizer import DEFINITION_FILE, SETTINGS_FILE, Tokenizer

SHARD_TOKENS = 2**24
"""More take more memory, and an interruption loses more. Fewer make the manifest larger, which everyone reads."""
ENOUGH_TOKENS = 2**26
"""With this many that no other document repeats, a run has enough to validate on without leaving out the copies."""
_PROGRESS_BYTES = 2**18
_RECEIPT = re.compile(r"shard-\d{5,}\.receipt")


@dataclass(frozen=True)
class Progress:
    """How far `write_shards` is."""

    doing: str
    documents: int = 0
    bytes: int = 0
    """The bytes of the documents."""
    share: float | None = None
    """The fraction done of the source; None if its size is not known."""


@dataclass(frozen=True)
class Written:
    """The result of `write_shards`."""

    shards: Shards
    kept: int
    """Shards of an earlier attempt."""
    was_complete: bool
    notes: Notes
    """What was taken, left out and changed."""


def write_shards(
    config: DataConfig,
    url: str,
    progress: Callable[[Progress], None] = lambda progress: None,
    shard_tokens: int = SHARD_TOKENS,
) -> Written:
    """Write the shards of `config.source`, or the rest of them. Raises DataError.

    Nothing is changed at a URL that has other files, or shards of another source or tokenizer.
    """
    if find_shards(config.source) is not None:
        raise DataError(f"'{config.source}' has shards already; train on them with data.source={config.source}.")
    notes = Notes()
    corpus = open_corpus(config, notes)
    try:
        return _Job(config, corpus, notes, Place(Store.open(url, PATIENT), url), progress).run(shard_tokens)
    except StoreError as error:
        raise DataError(
            f"'{url}' cannot hold the shards ({str(error).rstrip('.')}); when that is fixed, the same command goes on."
        ) from error


class _Job:
    """One call of `write_shards`."""

    def __init__(
        self, config: DataConfig, corpus: Corpus, notes: Notes, place: Place, progress: Callable[[Progress], None]
    ) -> None:
        self._config = config
        self._corpus = corpus
        self._notes = notes
        self._progress = progress
        self._place = place
        self._store = place.store
        self._choice = TokenizerChoice(config)
        self._left = notes + Notes()
        """Files that are left out come and go, so the manifest does not name them."""
        self._stamp = corpus.stamp()

    def run(self, shard_tokens: int) -> Written:
        sizes = self._store.sizes()
        if SHARDS_MANIFEST in sizes:
            manifest = parse_manifest(self._place.whole(SHARDS_MANIFEST, sizes[SHARDS_MANIFEST]), self._place.source)
            self._check_complete(manifest, sizes)
            kept = len(manifest.shards)
        else:
            self._check_folder(sizes)
            manifest, kept = self._write(shard_tokens)
            self._store.put(SHARDS_MANIFEST, manifest.dump())
        self._remember(manifest)
        needed = {*manifest.files, *map(shard_name, range(len(manifest.shards)))}
        self._store.delete(name for name in self._store.sizes() if _is_working_file(name) and name not in needed)
        notes = self._left + Notes(manifest.notes)
        return Written(Shards(self._place, manifest), kept, SHARDS_MANIFEST in sizes, notes)

    def _check_folder(self, sizes: dict[str, int]) -> None:
        own = (DEFINITION_FILE, SETTINGS_FILE) if any(map(_RECEIPT.fullmatch, sizes)) else ()
        names = (name for name in sorted(sizes) if not name.startswith("."))
        if other := next((name for name in names if not _is_working_file(name) and name not in own), None):
            raise DataError(f"'{self._place.source}' has other files, such as {other}; name a new or empty folder.")

    def _check_complete(self, manifest: Manifest, sizes: dict[str, int]) -> None:
        """Raise DataError unless the shards are all there, and are those of this source and tokenizer."""
        if manifest.tokenizer_choice != self._choice.identity():
            raise _taken(self._place, "another tokenizer")
        dtype = np.dtype(manifest.dtype)
        shards = range(len(manifest.shards))
        wanted = {shard_name(shard): shard_bytes(manifest.tokens_of(shard), dtype) for shard in shards}
        for name, size in (wanted | {name: size for name, (size, _) in manifest.files.items()}).items():
            if sizes.get(name) != size:
                raise self._place.damaged(name, "has another size" if name in sizes else "is missing")
        if self._stamp and (cache_folder(self._config) / self._mark(manifest)).exists():
            return
        content = RunningDigest()
        for document in self._documents("Comparing", Notes(), Shards(self._place, manifest).tokenizer):
            content.add(bytes(document))
        if content.hex() != manifest.content:
            raise _taken(self._place, "another source")

    def _mark(self, manifest: Manifest) -> str:
        return f"{digest(str(self._stamp), str(self._config.split_at_marks), manifest.dump())}.shards"

    def _remember(self, manifest: Manifest) -> None:
        """Note on this machine that these files gave these shards, which saves reading them for a comparison."""
        with suppress(OSError):
            if self._stamp:
                cache_folder(self._config).mkdir(parents=True, exist_ok=True)
                (cache_folder(self._config) / self._mark(manifest)).touch()

    def _documents(self, doing: str, notes: Notes, tokenizer: Tokenizer | None) -> Iterator[Document]:
        size = 0
        told = -_PROGRESS_BYTES
        corpus = self._corpus
        for number, document in enumerate(documents_of(corpus, self._config, notes, tokenizer), start=1):
            size += len(text_of(document))
            if size >= told + _PROGRESS_BYTES:
                told = size
                share = corpus.share_read() if isinstance(corpus, TextFiles) else None
                self._progress(Progress(doing, number, size, share))
            yield document

    def _write(self, shard_tokens: int) -> tuple[Manifest, int]:
        """Write all but the manifest. Return it, and the number of shards that were there."""
        identity = self._choice.identity()
        tokenizer = self._choice.make(map(text_of, self._documents("Learning a vocabulary", Notes(), None)))
        self._notes.counts.clear()  # of earlier passes
        shards = _ShardFiles(self._place, digest(identity, tokenizer.fingerprint), shard_tokens)
        documents = self._documents("Tokenising", self._notes, tokenizer)
        dtype, encoded = encode_documents(documents, tokenizer, self._notes, shards.stored_ids())
        with tempfile.TemporaryFile() as tables:
            stream = record_ids(shards.taking(encoded, dtype), dtype, tables)
            if not stream.tokens:
                raise empty_source(self._config, self._notes)
            shards.finish(dtype)
            notes = (self._notes + Notes()).counts
            index_bytes = 8 * stream.documents * stream.conversations
            repeats = np.empty(0, REPEAT)
            if stream.repeats:
                tables.flush()
                repeats = np.memmap(tables, REPEAT, "r", index_bytes)
            once = self._without_copies(stream, repeats, tokenizer, shards)
            tables.seek(0)
            files = self._put_table("index", tables, index_bytes) | self._put_table("repeats", tables, repeats.nbytes)
        if tokenizer.dump():
            files |= self._put(DEFINITION_FILE, tokenizer.dump().encode())
        if tokenizer.settings:
            files |= self._put(SETTINGS_FILE, json.dumps(dict(tokenizer.settings), indent=2, sort_keys=True).encode())
        kind: Any = stream.dtype
        manifest = Manifest(
            whole=_counts(stream, tokenizer),
            without_copies=once,
            copies=stream.copies,
            conversations=stream.conversations,
            dtype=kind,
            vocab_size=tokenizer.vocab_size,
            separator=tokenizer.separator,
            tokenizer_hash=tokenizer.fingerprint,
            tokenizer_choice=identity,
            content=stream.content,
            shard_tokens=shard_tokens,
            shards=shards.hashes,
            files=files,
            notes=notes,
        )
        return manifest, shards.kept

    def _without_copies(
        self, stream: WrittenIds, repeats: Tokens, tokenizer: Tokenizer, shards: _ShardFiles
    ) -> Counts | None:
        """Return the counts of a run that leaves out the copies. That needs a second pass, so only if one may."""
        if not stream.copies or stream.tokens - (repeats["end"].sum() - repeats["start"].sum()) >= ENOUGH_TOKENS:
            return None
        documents = self._documents("Counting without copies", Notes(), tokenizer)
        pairs = not_copies(enumerate(zip(documents, shards.stored_ids(), strict=False)), repeats)
        with tempfile.TemporaryFile() as unused:
            return _counts(record_ids(pairs, np.dtype(stream.dtype), unused), tokenizer)

    def _put_table(self, kind: str, file: IO[bytes], size: int) -> dict[str, tuple[int, str]]:
        files: dict[str, tuple[int, str]] = {}
        for number, start in enumerate(range(0, size, TABLE_BYTES)):
            files |= self._put(table_name(kind, number), file.read(min(TABLE_BYTES, size - start)))
        return files

    def _put(self, name: str, content: bytes) -> dict[str, tuple[int, str]]:
        self._store.put(name, content)
        return {name: (len(content), digest(content))}


def _counts(stream: WrittenIds, tokenizer: Tokenizer) -> Counts:
    return Counts(stream.tokens, stream.documents, stream.bytes, stream.fingerprint(tokenizer.vocab_size))


def _is_working_file(name: str) -> bool:
    return bool(SHARD_FILE.fullmatch(name)) or name.startswith(TEMPORARY_PREFIX)


def _taken(place: Place, other: str) -> DataError:
    return DataError(f"'{place.source}' has shards of {other}; name a new folder, or delete that one first.")


@dataclass(frozen=True)
class _Receipt:
    """Of a finished shard."""

    tokenizer: str
    documents: str
    """Hash of all up to the last one that has ids in the shard."""
    ids: str
    dtype: str
    tokens: int
    lengths: bytes
    """Bytes of the ids of each of those documents that no earlier receipt has, as `<i8`."""

    def dump(self) -> bytes:
        content = json.dumps([self.tokenizer, self.documents, self.ids, self.dtype, self.tokens]).encode()
        return digest(content, self.lengths).encode() + content + b"\n" + self.lengths

    @classmethod
    def parse(cls, stored: bytes) -> _Receipt | None:
        content, _, lengths = stored[32:].partition(b"\n")
        if stored[:32] != digest(content, lengths).encode():
            return None
        tokenizer, documents, ids, dtype, tokens = json.loads(content)
        return cls(tokenizer, documents, ids, dtype, tokens, lengths)


class _ShardFiles:
    """Cuts the ids of all documents into shards, and writes those that are not there yet."""

    def __init__(self, place: Place, tokenizer: str, shard_tokens: int) -> None:
        self._place = place
        self._tokenizer = tokenizer
        self._shard_tokens = shard_tokens
        self._sizes = place.store.sizes()
        self._intact = 0
        """The first shards, which `stored_ids` has read without damage."""
        self._waiting = bytearray()
        self._lengths = array.array("q")
        self._documents = RunningDigest()
        self.hashes: list[str] = []
        self.kept = 0
        if (first := self._receipt(0)) is not None and first.tokenizer != tokenizer:
            raise _taken(place, "another tokenizer")

    def stored_ids(self) -> Iterator[bytes]:
        """Yield the ids of the first documents, as far as undamaged shards have them."""
        waiting = bytearray()
        lengths = np.empty(0, "<i8")
        shard = 0
        while (receipt := self._receipt(shard)) is not None and (ids := self._read(shard, receipt)) is not None:
            shard = self._intact = shard + 1
            waiting += ids[: receipt.tokens].data
            lengths = np.append(lengths, np.frombuffer(receipt.lengths, "<i8"))
            del ids
            complete = int(np.searchsorted(np.cumsum(lengths), len(waiting), side="right"))
            start = 0
            for length in map(int, lengths[:complete]):
                yield bytes(waiting[start : start + length])
                start += length
            waiting = waiting[start:]
            lengths = lengths[complete:]

    def taking(
        self, encoded: Iterable[tuple[Document, bytes]], dtype: np.dtype[Any]
    ) -> Iterator[tuple[Document, bytes]]:
        """Pass on documents with their ids, and write each shard that they fill."""
        for document, ids in encoded:
            self._documents.add(bytes(document))
            self._lengths.append(len(ids))
            self._waiting += ids
            while len(self._waiting) > self._shard_tokens * dtype.itemsize:
                self._cut(dtype)
            yield document, ids

    def finish(self, dtype: np.dtype[Any]) -> None:
        """Write the last shard."""
        self._cut(dtype)
        if self._receipt(len(self.hashes)) is not None:
            raise _taken(self._place, "another source")

    def _cut(self, dtype: np.dtype[Any]) -> None:
        tokens = min(self._shard_tokens, len(self._waiting) // dtype.itemsize)
        shard = len(self.hashes)
        with memoryview(self._waiting) as waiting:
            ids = bytes(waiting[: (tokens + 1) * dtype.itemsize])
        self._waiting = self._waiting[tokens * dtype.itemsize :]
        lengths = np.asarray(self._lengths, "<i8").tobytes()
        self._lengths = array.array("q")
        receipt = _Receipt(self._tokenizer, self._documents.hex(), digest(ids), dtype.str, tokens, lengths)
        stored = self._receipt(shard)
        if stored not in (None, receipt):
            raise _taken(self._place, "another source")
        if stored is not None and self._is_intact(shard, stored):
            self.kept += 1
        else:
            self._place.store.put(shard_name(shard), packed(np.frombuffer(ids, dtype), tokens, receipt.ids))
            self._put_receipt(shard, receipt)
        self.hashes.append(receipt.ids)

    def _is_intact(self, shard: int, receipt: _Receipt) -> bool:
        return shard < self._intact or self._read(shard, receipt) is not None

    def _put_receipt(self, shard: int, receipt: _Receipt) -> None:
        content = receipt.dump()
        self._place.store.put(_receipt_name(shard), content)
        self._sizes[_receipt_name(shard)] = len(content)

    def _receipt(self, shard: int) -> _Receipt | None:
        name = _receipt_name(shard)
        return _Receipt.parse(self._place.whole(name, self._sizes[name])) if name in self._sizes else None

    def _read(self, shard: int, receipt: _Receipt) -> Tokens | None:
        dtype = np.dtype(receipt.dtype)
        size = shard_bytes(receipt.tokens, dtype)
        try:
            content = self._place.whole(shard_name(shard), size)
        except FileNotFoundError:
            return None
        return unpacked(content, dtype, receipt.ids, 0) if len(content) == size else None


def _receipt_name(shard: int) -> str:
    return f"shard-{shard:05d}.receipt"
