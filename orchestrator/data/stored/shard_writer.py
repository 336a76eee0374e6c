"""Implements `tessera tokenize`: encodes a corpus into token shards at a URL, by tasks of this process or a cluster.

A *shard* is a file with a fixed number of token ids, and the *manifest* lists all files with their hashes
(`shard_format.py`). A *receipt* is the small file in which a finished task records its result.

Where a shard begins depends on the tokens of all text before it. So tasks first encode the corpus into working files
(`segments.py`, `id_ranges.py`), and then find its equal documents (`repeat_shuffle.py`).
The lengths of all segments are known by then, so the last tasks each cut one shard with exactly the ids that one
process would put there. The driver sees only counts and hashes, a few hundred bytes for each 32 MB of text. No file
depends on who runs the tasks.

Every attempt starts all tasks, and one that finds its receipt returns at once (`work_files.py`). The manifest is
written last, and then the working files are deleted.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import Any, Protocol, TypeVar

import numpy as np

from checkpoint.format.errors import StoreError
from checkpoint.storage.retry import PATIENT
from checkpoint.storage.store import TEMPORARY_PREFIX, Store
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.bin_files import BinFiles
from orchestrator.data.corpus.corpus import Corpus, open_corpus
from orchestrator.data.corpus.parts import Part, divide
from orchestrator.data.corpus.selection import SHARD_FILE, SHARDS_MANIFEST
from orchestrator.data.digest import digest, digest_all
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes
from orchestrator.data.rows.documents import Conversation, Document
from orchestrator.data.stored.bin_ids import open_files
from orchestrator.data.stored.given_ids import tokenizer_of_ids
from orchestrator.data.stored.id_ranges import IdRange, copy_range, id_ranges, range_hash
from orchestrator.data.stored.place import Place
from orchestrator.data.stored.repeat_shuffle import RunRepeats, list_repeats, match_bucket, runs_of, sort_run
from orchestrator.data.stored.segments import (
    JOB,
    Encoding,
    JobRecord,
    Lane,
    Segment,
    content_hashes,
    encode_lane,
    merged_notes,
    not_shared,
)
from orchestrator.data.stored.shard_format import (
    GIVEN_IDS,
    TABLE_BYTES,
    VERSION,
    Counts,
    Manifest,
    pack_blocks,
    parse_manifest,
    shard_name,
    table_name,
)
from orchestrator.data.stored.shards import Shards, find_shards
from orchestrator.data.stored.work_files import Extent, Span, WorkFiles, receipt_name, spans
from orchestrator.data.tokens.id_store import dtype_for
from orchestrator.data.tokens.id_writing import CONVERSATION_IDS, text_of
from orchestrator.data.tokens.model_tokenizer import SENTENCEPIECE_FILE, sentencepiece_file
from orchestrator.data.tokens.preparation import begin_written, documents_of
from orchestrator.data.tokens.tokenised import TokenizerChoice, cache_folder, empty_source
from orchestrator.data.tokens.tokenizer import DEFINITION_FILE, SETTINGS_FILE, Tokenizer
from orchestrator.migrations import shards_1

T = TypeVar("T")
R = TypeVar("R")
SHARD_TOKENS = 2**24
"""The tokens of a shard. More take more memory, and an interruption loses more. Fewer make the manifest larger, which
everyone reads."""
ENOUGH_TOKENS = 2**26
"""With this many tokens that no other document repeats, a run can validate without leaving out the copies."""
MAX_LANES = 16
"""The tasks that share a file which cannot be divided. Each reads all of it, so more would mostly read."""
COPYING = "Copying token ids"
_PROGRESS_BYTES = 2**18


@dataclass(frozen=True)
class _Sizes:
    """The sizes of the tasks. They follow that of a shard, so one number bounds the memory of all."""

    shard_tokens: int

    @property
    def part_bytes(self) -> int:
        return 8 * self.shard_tokens

    @property
    def segment_bytes(self) -> int:
        return 2 * self.shard_tokens

    @property
    def range_tokens(self) -> int:
        return self.shard_tokens // 2

    @property
    def run_documents(self) -> int:
        return self.shard_tokens // 8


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
    """The number of shards that an earlier attempt had written."""
    was_complete: bool
    notes: Notes
    """What was taken, left out and changed."""


def write_shards(
    config: DataConfig,
    url: str,
    progress: Callable[[Progress], None] = lambda progress: None,
    shard_tokens: int = SHARD_TOKENS,
    workers: Workers | None = None,
) -> Written:
    """Write the shards of `config.source`, or the rest of them. Raises DataError.

    `workers` run the tasks, by default in this process. They must reach the source and the URL by the same names.
    Nothing is lost at a URL that has other files, or shards of another source or tokenizer.
    """
    if find_shards(config.source) is not None:
        raise DataError(f"'{config.source}' has shards already; train on them with data.source={config.source}.")
    notes = Notes()
    corpus = open_corpus(config, notes)
    try:
        work = WorkFiles(Store.open(url, PATIENT), url)
        return _Job(config, corpus, notes, work, progress, workers or ThisProcess()).run(_Sizes(shard_tokens))
    except StoreError as error:
        raise DataError(
            f"'{url}' cannot hold the shards ({str(error).rstrip('.')}); when that is fixed, the same command goes on."
        ) from error


class _Job:
    """One call of `write_shards`.

    If the folder has a manifest, `run` only checks that the shards are those of this source and tokenizer. Otherwise
    `_write` goes through these phases, each of which needs all results of the one before:

    1. Claim the folder, and make the *segments*, working files with the ids of consecutive documents: `_begin` and
       `_encode` for text, or `_copy` for a source that has token ids (`BinFiles`).
    2. `_settle` makes sure that an earlier attempt had the same segments.
    3. `_find_repeats` finds the equal documents.
    4. `_write_cut` writes each shard, and each file of the tables.
    """

    def __init__(
        self,
        config: DataConfig,
        corpus: Corpus,
        notes: Notes,
        work: WorkFiles,
        progress: Callable[[Progress], None],
        workers: Workers,
    ) -> None:
        self._config = config
        self._corpus = corpus
        self._notes = notes
        self._work = work
        self._progress = progress
        self._workers = workers
        self._store = work.store
        self._place = Place(work.store, work.url)
        self._choice = TokenizerChoice(config)
        self._left = notes + Notes()
        """The notes on the files that were left out. Such files come and go, so the manifest does not name them."""
        # The stamp changes with the source's files, and is None if they have no reliable marks.
        self._stamp = corpus.stamp()

    def run(self, sizes: _Sizes) -> Written:
        """Write what is missing, or check shards that are complete. Then delete the working files."""
        files = self._store.sizes()
        was_complete = SHARDS_MANIFEST in files and not self._is_cut_short(files)
        if was_complete:
            manifest = self._manifest(files)
            self._check_complete(manifest, files)
            kept = len(manifest.shards)
        else:
            self._check_folder(files)
            manifest, kept = self._write(sizes)
            self._store.put(SHARDS_MANIFEST, manifest.dump())
        self._remember(manifest)
        needed = {*manifest.files, *map(shard_name, range(len(manifest.shards)))}
        self._store.delete(name for name in self._store.sizes() if _is_working_file(name) and name not in needed)
        return Written(Shards(self._place, manifest), kept, was_complete, self._left + Notes(manifest.notes))

    def _identity(self) -> str:
        """Return `Manifest.tokenizer_choice`."""
        if isinstance(self._corpus, BinFiles):
            return f"{GIVEN_IDS}{self._config.num_ids} {self._choice.identity()}"
        return self._choice.identity()

    def _manifest(self, files: dict[str, int]) -> Manifest:
        return parse_manifest(self._place.whole(SHARDS_MANIFEST, files[SHARDS_MANIFEST]), self._work.url)

    def _is_cut_short(self, files: dict[str, int]) -> bool:
        """Whether an attempt was killed while it wrote the manifest to a store without atomic writes."""
        if receipt_name(JOB) not in files:
            return False
        with suppress(ValueError):
            json.loads(self._store.fetch(SHARDS_MANIFEST))
            return False
        return True

    def _check_folder(self, files: dict[str, int]) -> None:
        """Raise DataError if the folder has files that no attempt of this command has written."""
        is_begun = any(name.endswith(".receipt") and _is_working_file(name) for name in files)
        own = (DEFINITION_FILE, SETTINGS_FILE, SENTENCEPIECE_FILE, SHARDS_MANIFEST) if is_begun else ()
        names = (name for name in sorted(files) if not name.startswith("."))
        if other := next((name for name in names if not _is_working_file(name) and name not in own), None):
            raise DataError(f"'{self._work.url}' has other files, such as {other}; name a new or empty folder.")

    def _check_complete(self, manifest: Manifest, files: dict[str, int]) -> None:
        """Raise DataError unless the shards are all there, and are those of this source and tokenizer."""
        if manifest.tokenizer_choice != self._identity():
            raise self._taken("another tokenizer")
        wanted = {shard_name(shard): manifest.file_bytes(shard) for shard in range(len(manifest.shards))}
        for name, size in (wanted | {name: size for name, (size, _) in manifest.files.items()}).items():
            if files.get(name) != size:
                raise self._place.damaged(name, "has another size" if name in files else "is missing")
        is_known = self._stamp and (cache_folder(self._config) / self._mark(manifest)).exists()
        if not is_known and self._content(manifest) != manifest.content:
            raise self._taken("another source")

    def _content(self, manifest: Manifest) -> str:
        """Return the hash that such a manifest would have of this source."""
        tokenizer = Shards(self._place, manifest).tokenizer
        if shards_1.hashes_documents(manifest.version):
            return digest_all(map(bytes, self._documents("Comparing", tokenizer)))
        sizes = _Sizes(manifest.shard_tokens)
        if isinstance(self._corpus, BinFiles):
            ranges = self._id_ranges(self._corpus, tokenizer, sizes, Notes())
            return digest_all(self._map(range_hash, ranges, len(ranges), Progress("Comparing")))
        task = partial(_hash_part, self._config, self._work, begin_written(self._corpus, tokenizer))
        parts = divide(self._corpus, self._config, sizes.part_bytes)
        return digest_all(chain.from_iterable(self._map(task, parts, len(parts), Progress("Comparing"))))

    def _mark(self, manifest: Manifest) -> str:
        """Return the name of the empty file in the cache which records that this source gave these shards."""
        return f"{digest(str(self._stamp), str(self._config.split_at_marks), manifest.dump())}.shards"

    def _remember(self, manifest: Manifest) -> None:
        """Note on this machine that these files gave these shards, which saves reading them for a comparison."""
        with suppress(OSError):
            if self._stamp:
                cache_folder(self._config).mkdir(parents=True, exist_ok=True)
                (cache_folder(self._config) / self._mark(manifest)).touch()

    def _documents(self, doing: str, tokenizer: Tokenizer | None) -> Iterator[Document]:
        """Yield the documents of the corpus, and report the progress under the title `doing`."""
        size = 0
        reported = -_PROGRESS_BYTES
        for number, document in enumerate(documents_of(self._corpus, self._config, Notes(), tokenizer), start=1):
            size += len(text_of(document))
            if size >= reported + _PROGRESS_BYTES:
                reported = size
                self._progress(Progress(doing, number, size))
            yield document

    def _write(self, sizes: _Sizes) -> tuple[Manifest, int]:
        """Write all but the manifest. Return it, and the number of shards that were there."""
        if isinstance(self._corpus, BinFiles):
            tokenizer = tokenizer_of_ids(self._config)
            conversations = False
            segments, notes = self._copy(self._corpus, tokenizer, sizes)
        else:
            tokenizer, encoding = self._begin(sizes)
            conversations = encoding.conversations
            segments, notes = self._encode(encoding, sizes)
        dtype = CONVERSATION_IDS if conversations else dtype_for(tokenizer.vocab_size)
        tokens = sum(segment.ids.stop - segment.ids.start for segment in segments) // dtype.itemsize
        if not tokens:
            raise empty_source(self._config, notes)
        whole = Counts(
            tokens, sum(segment.documents for segment in segments), sum(segment.bytes for segment in segments), ""
        )
        self._settle(segments)
        done = Progress("Finding equal documents", whole.documents, whole.bytes)
        index, repeats = self._find_repeats(segments, dtype, sizes, done)
        cuts = [
            *_shard_cuts(segments, tokens, dtype, sizes.shard_tokens),
            *_table_cuts("index", index),
            *_table_cuts("repeats", [run.table for run in repeats]),
        ]
        done = replace(done, doing="Writing shards")
        written = self._map(partial(_write_cut, self._work, dtype.str), cuts, len(cuts), done)
        shards = sum(bool(cut.tokens) for cut in cuts)
        tables = {extent.file: (extent.stop, extent.hash) for extent, _ in written[shards:]}
        kind: Any = dtype.str
        manifest = Manifest(
            whole=whole,
            without_copies=_without_copies(whole, repeats),
            copies=sum(run.copies for run in repeats),
            conversations=conversations,
            dtype=kind,
            vocab_size=tokenizer.vocab_size,
            separator=tokenizer.separator,
            tokenizer_hash=tokenizer.fingerprint,
            tokenizer_choice=self._identity(),
            content=digest_all(segment.content for segment in segments),
            shard_tokens=sizes.shard_tokens,
            shards=[extent.hash for extent, _ in written[:shards]],
            files=tables | self._put_tokenizer(tokenizer),
            notes=notes.counts,
            version=VERSION,
        )
        return manifest, sum(was_there for _, was_there in written[:shards])

    def _begin(self, sizes: _Sizes) -> tuple[Tokenizer, Encoding]:
        """Choose the tokenizer and the kind of documents from the beginning of the corpus, and claim the folder.

        The claim is the `JobRecord`. Raises DataError if an earlier attempt has left one for another source or
        tokenizer.
        """
        config = self._config
        choice = self._choice.identity()
        earlier = self._work.recall(JOB, JobRecord)
        if earlier is not None and earlier.choice != choice:
            raise self._taken("another tokenizer")
        if earlier is not None and self._stamp and earlier.stamp == self._stamp:
            tokenizer = earlier.tokenizer(config.tokenizer)
        else:
            tokenizer = self._choice.make(map(text_of, self._documents("Learning a vocabulary", None)))
        are_written = begin_written(self._corpus, tokenizer)
        self._notes.counts.clear()  # of earlier passes
        first = next(iter(documents_of(self._corpus, config, self._notes, tokenizer, are_written)), None)
        if first is None:
            raise empty_source(config, self._notes)
        beginning = digest(bytes(first), repr((sizes.shard_tokens, config.split_at_marks, are_written)))
        record = JobRecord(choice, tokenizer.dump(), dict(tokenizer.settings), beginning, self._stamp)
        if earlier is not None and (earlier.key(), earlier.beginning) != (record.key(), beginning):
            raise self._taken("another source")
        if earlier is None:
            self._work.remember(JOB, record)
        conversations = isinstance(first, Conversation)
        return tokenizer, Encoding(config, self._work, record.key(), sizes.segment_bytes, are_written, conversations)

    def _encode(self, encoding: Encoding, sizes: _Sizes) -> tuple[list[Segment], Notes]:
        """Return the segments in the order of the corpus, and its notes."""
        lanes = list(_lanes(divide(self._corpus, self._config, sizes.part_bytes), self._workers.count, sizes))
        tally = _Tally(lanes, self._progress)
        # Only a task of this process can report before its end.
        task = partial(encode_lane, encoding, tell=tally.within if isinstance(self._workers, ThisProcess) else None)
        results = {}
        for number, result in self._workers.run(task, lanes):
            results[number] = result
            tally.finish(number, result.segments)
        by_place = {
            (lanes[at].number, segment.number): segment for at, result in results.items() for segment in result.segments
        }
        segments = [by_place[place] for place in sorted(by_place)]
        return segments, merged_notes((results[number].notes for number in range(len(lanes))), segments)

    def _copy(self, corpus: BinFiles, tokenizer: Tokenizer, sizes: _Sizes) -> tuple[list[Segment], Notes]:
        """Claim the folder, and return the segments of a source that has token ids, with its notes."""
        notes = Notes()
        ranges = self._id_ranges(corpus, tokenizer, sizes, notes)
        if not ranges:
            raise empty_source(self._config, notes)
        record = JobRecord(self._identity(), tokenizer.dump(), dict(tokenizer.settings), range_hash(ranges[0]), None)
        earlier = self._work.recall(JOB, JobRecord)
        if earlier is None:
            self._work.remember(JOB, record)
        elif (earlier.key(), earlier.beginning) != (record.key(), record.beginning):
            raise self._taken("another source" if earlier.choice == record.choice else "another tokenizer")
        segments = self._map(partial(copy_range, self._work), ranges, len(ranges), Progress(COPYING))
        return segments, notes

    def _id_ranges(self, corpus: BinFiles, tokenizer: Tokenizer, sizes: _Sizes, notes: Notes) -> list[IdRange]:
        files = open_files(corpus, self._config, tokenizer, notes)
        return list(id_ranges(files, sizes.range_tokens, tokenizer.separator))

    def _settle(self, segments: Sequence[Segment]) -> None:
        """Record a hash of the segments and refuse any others, for which the later phases' receipts are wrong."""
        encoded = digest_all(segment.ids.hash + segment.table.hash for segment in segments)
        earlier = self._work.recall("encoded", str)
        if earlier is None:
            self._work.remember("encoded", encoded)
        elif earlier != encoded:
            raise self._taken("another source")

    def _find_repeats(
        self, segments: Sequence[Segment], dtype: np.dtype[Any], sizes: _Sizes, done: Progress
    ) -> tuple[list[Extent], list[RunRepeats]]:
        """Return the index and the repeats of each run."""
        work = self._work
        runs = list(runs_of(segments, dtype.itemsize, sizes.run_documents))
        count = len(runs)
        by_hash = self._map(partial(sort_run, work, count, dtype == CONVERSATION_IDS), runs, count, done, (0, 3))
        match = partial(match_bucket, work, [run.first_document for run in runs])
        by_run = self._map(match, _columns([run.buckets for run in by_hash]), count, done, (1, 3))
        repeats = self._map(partial(list_repeats, work), _columns(by_run), count, done, (2, 3))
        return [run.index for run in by_hash], repeats

    def _map(
        self, task: Callable[[T], R], items: Iterable[T], count: int, done: Progress, step: tuple[int, int] = (0, 1)
    ) -> list[R]:
        """Return the results of `count` items, in order. `step` (i, n) is their place in the progress of a phase."""
        before, steps = step
        results: dict[int, R] = {}
        self._progress(replace(done, share=before / steps))
        for number, result in self._workers.run(task, items):
            results[number] = result
            self._progress(replace(done, share=(before + len(results) / count) / steps))
        return [results[number] for number in range(count)]

    def _put_tokenizer(self, tokenizer: Tokenizer) -> dict[str, tuple[int, str]]:
        settings = json.dumps(dict(tokenizer.settings), indent=2, sort_keys=True) if tokenizer.settings else ""
        files = {}
        for name, text in ((DEFINITION_FILE, tokenizer.dump()), (SETTINGS_FILE, settings)):
            if content := text.encode():
                self._store.put(name, content)
                files[name] = (len(content), digest(content))
        # It decides no id, so it stays out of the manifest, whose hash is the fingerprint.
        if pieces := sentencepiece_file(self._config.tokenizer, self._config.tokenizer_revision, tokenizer.dump()):
            self._store.put(SENTENCEPIECE_FILE, pieces)
        return files

    def _taken(self, other: str) -> DataError:
        return DataError(f"'{self._work.url}' has shards of {other}; name a new folder, or delete that one first.")


class _Tally:
    """Reports the progress of encoding. A *lane* is one task's share of the corpus, and weighs by its stored bytes."""

    def __init__(self, lanes: Sequence[Lane], progress: Callable[[Progress], None]) -> None:
        self._weights = [lane.part.size / lane.count for lane in lanes]
        self._total = sum(self._weights)
        self._progress = progress
        self._lanes = 0
        self._finished = self._told = Progress("Tokenising", share=0.0 if self._total else None)
        progress(self._told)

    def within(self, segment: Segment, share_read: float) -> None:
        """Report a segment of the lane in progress, which is the one after the finished lanes."""
        self._tell(self._told, [segment], share_read * self._weights[self._lanes])

    def finish(self, lane: int, segments: Sequence[Segment]) -> None:
        """Report that a lane is finished, with all its segments."""
        self._tell(self._finished, segments, self._weights[lane])
        self._finished = self._told
        self._lanes += 1

    def _tell(self, before: Progress, segments: Sequence[Segment], weight: float) -> None:
        finished = self._finished.share
        self._told = replace(
            before,
            documents=before.documents + sum(segment.documents for segment in segments),
            bytes=before.bytes + sum(segment.bytes for segment in segments),
            share=None if finished is None else min(1.0, finished + weight / self._total),
        )
        self._progress(self._told)


def _lanes(parts: Sequence[Part], workers: int, sizes: _Sizes) -> Iterator[Lane]:
    """Yield the lanes of all parts. A large part gets several if it has more than one worker's share of the bytes."""
    total = max(1, sum(part.size for part in parts))
    for number, part in enumerate(parts):
        count = max(1, min(MAX_LANES, workers * part.size // total, part.size // sizes.segment_bytes))
        yield from (Lane(number, part, index, count) for index in range(count))


def _hash_part(config: DataConfig, work: WorkFiles, are_written: bool, part: Part) -> list[str]:
    """Return the hashes of a part's segments, for the complete shards in a folder."""
    if (shards := find_shards(work.url)) is None:
        raise not_shared(work.url)
    segment_bytes = _Sizes(shards.manifest.shard_tokens).segment_bytes
    return content_hashes(part.open(config, Notes()), config, shards.tokenizer, are_written, segment_bytes)


def _columns(rows: Sequence[Sequence[Extent]]) -> Iterator[tuple[int, list[Extent]]]:
    """Transpose the extents of one round of the shuffle into the numbered inputs of the next."""
    return enumerate(map(list, zip(*rows, strict=True)))


def _shard_cuts(segments: Sequence[Segment], tokens: int, dtype: np.dtype[Any], shard_tokens: int) -> Iterator[Cut]:
    ids = spans((segment.ids for segment in segments), shard_tokens * dtype.itemsize, overlap=dtype.itemsize)
    for shard, span in enumerate(ids):
        yield Cut(shard_name(shard), span, min(shard_tokens, tokens - shard * shard_tokens))


def _table_cuts(kind: str, extents: Sequence[Extent]) -> Iterator[Cut]:
    return (Cut(table_name(kind, number), span) for number, span in enumerate(spans(extents, TABLE_BYTES)))


def _without_copies(whole: Counts, repeats: Sequence[RunRepeats]) -> Counts | None:
    """Return the counts of a run that leaves out the copies, if one may need to."""
    copies = sum(run.copies for run in repeats)
    if not copies or whole.tokens - sum(run.repeated_tokens for run in repeats) >= ENOUGH_TOKENS:
        return None
    tokens = whole.tokens - sum(run.copied_tokens for run in repeats)
    return Counts(tokens, whole.documents - copies, whole.bytes - sum(run.copied_bytes for run in repeats), "")


def _is_working_file(name: str) -> bool:
    return bool(SHARD_FILE.fullmatch(name)) or name.startswith(TEMPORARY_PREFIX)


@dataclass(frozen=True)
class Cut:
    """A shard or a table's file that is to be written, and the bytes of the working files that go into it."""

    file: str
    span: Span
    tokens: int = 0
    """The tokens of a shard, without the next shard's first token, which it repeats; 0 for a table."""


def _write_cut(work: WorkFiles, dtype: str, cut: Cut) -> tuple[Extent, bool]:
    """Return the whole file with its hash for the manifest, and whether an earlier attempt has written it.

    Raises DataError and StoreError.
    """
    name = cut.file.partition(".")[0] + "-final"
    if finished := work.recall(name, Extent):
        return finished, True
    content = work.read_span(cut.span)
    if cut.tokens:
        content, hashed = pack_blocks(np.frombuffer(content, dtype), cut.tokens)
    else:
        hashed = digest(content)
    work.store.put(cut.file, content)
    written = Extent(cut.file, 0, len(content), hashed)
    work.remember(name, written, [written])
    return written, False


class Workers(Protocol):
    """Runs tasks. A task may be run twice, so it must be idempotent."""

    @property
    def count(self) -> int:
        """The number of tasks that can run at the same time."""

    def run(self, task: Callable[[T], R], items: Iterable[T]) -> Iterator[tuple[int, R]]:
        """Yield the number and the result of each item, in any order. Raises what a task raises."""


class ThisProcess:
    """Implements `Workers`, with one task after the other."""

    count = 1

    def run(self, task: Callable[[T], R], items: Iterable[T]) -> Iterator[tuple[int, R]]:
        """Yield the number and the result of each item."""
        return enumerate(map(task, items))
