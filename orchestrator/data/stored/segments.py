"""The first phase of `tessera tokenize`: encodes the parts of a corpus into working files.

A *segment* is consecutive documents of one part. Its ends depend on the text alone, so a task can skip a segment
without encoding it: one that an earlier attempt has finished, or one of another *lane*. Lanes are tasks that all read
the same part and take turns with its segments, which spreads a file that cannot be divided.

A *part* is the share of a corpus's files that one task reads (`corpus/parts.py`). `shard_writer.py` runs the tasks.

    corpus     | part 0                            | part 1     |
    segments   | 0      | 1      | 2      | 3      | 0    | 1   |
    lane       | 0      | 1      | 0      | 1      | 0    | 0   |     here, part 0 has two lanes

Each segment becomes one working file: its ids, and then a `DOCUMENT` record for each of its documents.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import Corpus
from orchestrator.data.corpus.files import TextFiles
from orchestrator.data.corpus.parts import Part
from orchestrator.data.digest import digest, digest_all
from orchestrator.data.errors import DataError
from orchestrator.data.notes import MAX_KINDS, Notes, Topic
from orchestrator.data.rows.documents import Conversation, Document
from orchestrator.data.stored.work_files import Extent, WorkFiles
from orchestrator.data.tokens.id_writing import encode_documents, first_counted, text_of
from orchestrator.data.tokens.preparation import documents_of
from orchestrator.data.tokens.repeats import repeat_key
from orchestrator.data.tokens.tokenizer import ByteTokenizer, SubwordTokenizer, Tokenizer

JOB = "job"
DOCUMENT = np.dtype([("hash", "V16"), ("is_long", "?"), ("bytes", "<i4"), ("tokens", "<i4"), ("counted", "<i4")])
"""What the later phases need of a document: its `repeat_key`, its size, and its row of `Tokenised.index`."""
_DOCUMENT_COST = 64
"""The memory that a document takes beside its text, in bytes."""
_OF_THE_CORPUS = (Topic.DROPPED, Topic.ENDLESS)
"""Topics that are noted once, and do not add up."""


@dataclass(frozen=True)
class JobRecord:
    """The first file of a folder. It keeps the tokenizer for tasks and later attempts, and keeps other jobs out."""

    choice: str
    """Result of `TokenizerChoice.identity`."""
    definition: str
    settings: dict[str, Any]
    beginning: str
    """Hash of the first document, and of the settings that decide how the source is cut."""
    stamp: str | None
    """The `stamp` of the corpus from which a vocabulary was learned, which changes with its files."""

    def tokenizer(self, name: str) -> Tokenizer:
        """Return the tokenizer. `name` is for its error messages."""
        return SubwordTokenizer(self.definition, name, self.settings) if self.definition else ByteTokenizer()

    def key(self) -> str:
        """Return a hash that changes with the tokenizer."""
        return digest(self.choice, self.definition)


@dataclass(frozen=True)
class Encoding:
    """What all tasks of the phase share."""

    config: DataConfig
    work: WorkFiles
    tokenizer_key: str
    """Result of `JobRecord.key`."""
    segment_bytes: int
    are_written: bool
    """Whether the corpus's texts have the markup of the chat template already; see `begin_written`."""
    conversations: bool


@dataclass(frozen=True)
class Lane:
    """The segments of part `number` whose own numbers leave the remainder `index` when divided by `count`."""

    number: int
    part: Part
    index: int = 0
    count: int = 1


@dataclass(frozen=True)
class Segment:
    """An encoded segment."""

    number: int
    """Its place in its part."""
    content: str
    """Hash of the documents."""
    documents: int
    bytes: int
    ids: Extent
    table: Extent
    """The range that has a `DOCUMENT` record for each document."""
    notes: Notes


@dataclass(frozen=True)
class EncodedLane:
    """The result of `encode_lane`."""

    segments: list[Segment]
    notes: Notes
    """The notes from reading the part. Only its first lane has them, so that they count once."""


def encode_lane(job: Encoding, lane: Lane, tell: Callable[[Segment, float], None] | None = None) -> EncodedLane:
    """Encode what is missing of a lane. `tell` gets each segment, and the share of the part that has been read.

    A finished lane whose files have not changed is not read again. Raises DataError and StoreError.
    """
    notes = Notes()
    corpus = lane.part.open(job.config, notes)
    stamp = corpus.stamp()
    name = f"lane-{lane.number:05d}-{lane.index}-{lane.count}-{stamp}"
    if stamp and (finished := job.work.recall(name, EncodedLane)):
        return finished
    tokenizer = _tokenizer(job)
    segments = []
    documents = _of_one_kind(documents_of(corpus, job.config, notes, tokenizer, job.are_written), job)
    for number, batch in enumerate(_segments(documents, job.segment_bytes)):
        if number % lane.count == lane.index:
            segments.append(_encoded(batch, tokenizer, job.work, lane.number, number))
            if tell is not None:
                tell(segments[-1], corpus.share_read() if isinstance(corpus, TextFiles) else 0.0)
    result = EncodedLane(segments, Notes() if lane.index else notes)
    if stamp:
        job.work.remember(name, result, (segment.table for segment in segments))
    return result


def content_hashes(
    corpus: Corpus, config: DataConfig, tokenizer: Tokenizer, are_written: bool, segment_bytes: int
) -> list[str]:
    """Return the `Segment.content` of each segment of a part, without encoding it. Raises DataError."""
    documents = documents_of(corpus, config, Notes(), tokenizer, are_written)
    return [digest_all(map(bytes, batch)) for batch in _segments(documents, segment_bytes)]


def merged_notes(read: Iterable[Notes], segments: Iterable[Segment]) -> Notes:
    """Return the notes of a corpus from those of its parts and of its segments, both in order."""
    total = Notes()
    for notes in read:
        total = _added(total, notes, ())
    for number, segment in enumerate(segments):
        total = _added(total, segment.notes, _OF_THE_CORPUS if number else ())
    return total


def not_shared(url: str) -> DataError:
    """Return the error of a task that does not find what the driver has written."""
    return DataError(f"A node of the cluster does not see '{url}'; name a folder that all nodes share, or a bucket.")


def _added(total: Notes, more: Notes, without: Iterable[Topic]) -> Notes:
    """Return the sum of two notes, without some topics of `more`. Kinds beyond `MAX_KINDS` count as "others"."""
    for topic in more.counts.keys() - set(without):
        for kind, counted in more.counts[topic].items():
            known = total.counts.get(topic, {})
            total += Notes({topic: {kind if kind in known or len(known) < MAX_KINDS else "others": counted}})
    return total


def _segments(documents: Iterable[Document], segment_bytes: int) -> Iterator[list[Document]]:
    """Group consecutive documents into segments of about `segment_bytes`."""
    segment: list[Document] = []
    size = 0
    for document in documents:
        segment.append(document)
        size += len(text_of(document)) + _DOCUMENT_COST
        if size >= segment_bytes:
            yield segment
            segment = []
            size = 0
    if segment:
        yield segment


def _of_one_kind(documents: Iterable[Document], job: Encoding) -> Iterator[Document]:
    """Yield the documents. Raises DataError if the corpus mixes conversations with plain text."""
    for document in documents:
        if isinstance(document, Conversation) != job.conversations:
            if isinstance(document, Conversation):
                kinds = f"plain text, but {document.place} is a conversation"
            else:
                kinds = f"conversations, but also has plain text ({text_of(document)[:40].decode(errors='replace')!r})"
            raise DataError(
                f"data.source '{job.config.source}' begins with {kinds}; a run trains on one kind, so name only that, "
                "for example with a pattern such as DIR/*.jsonl."
            )
        yield document


def _encoded(documents: list[Document], tokenizer: Tokenizer, work: WorkFiles, part: int, number: int) -> Segment:
    """Encode one segment into a working file, unless an earlier attempt has done so."""
    content = digest_all(map(bytes, documents))
    name = f"ids-{part:05d}-{number:05d}-{content}"  # so a row that was repaired is encoded again
    if finished := work.recall(name, Segment):
        return finished
    notes = Notes()
    dtype, encoded = encode_documents(documents, tokenizer, notes)
    table = np.zeros(len(documents), DOCUMENT)
    all_ids = bytearray()
    for row, (document, ids) in enumerate(encoded):
        is_long, hashed = repeat_key(bytes(document))
        counted = first_counted(ids) if isinstance(document, Conversation) else 0
        table[row] = hashed, is_long, len(text_of(document)), len(ids) // dtype.itemsize, counted
        all_ids += ids
    of_ids, of_table = work.write(name, [bytes(all_ids), table.tobytes()])
    segment = Segment(number, content, len(documents), int(table["bytes"].sum()), of_ids, of_table, notes)
    work.remember(name, segment, [of_table])
    return segment


def _tokenizer(job: Encoding) -> Tokenizer:
    """Return the job's tokenizer. It may have 30 MB, so it is read from the folder and not sent with each task."""
    record = job.work.recall(JOB, JobRecord)
    if record is None or record.key() != job.tokenizer_key:
        raise not_shared(job.work.url)
    return record.tokenizer(job.config.tokenizer)
