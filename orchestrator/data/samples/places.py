"""Finds the files and rows that a sample comes from, so that a user can look at its text.

The cache has only token ids. So a document's number follows from its place among them, and its file and row from
reading the source again up to that document.

`places_of` goes from token ranges (`SampleSpans`) to numbers of documents (`_documents`), to files and rows (`_rows`),
and to text (`_words`). If a step is not possible, the text has what is known: "a.jsonl, row 7", else "corpus, document
12", else "corpus from token 4,097".
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.corpus.files import TextFiles
from orchestrator.data.corpus.saved_dataset import SavedDataset
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.rows.documents import Document
from orchestrator.data.stored.opening import CorpusIds
from orchestrator.data.tokens.preparation import begin_written, documents_of
from orchestrator.data.tokens.tokenised import Tokenised

QUICK_BYTES = 32 << 20
"""A source of up to this size is read again, which takes seconds. For a larger one, only documents are named."""
_COUNTED_AT_ONCE = 1 << 22
_WITH_ROWS = re.compile(r"\.(jsonl?|ndjson|[ct]sv|parquet|arrow)\b")


@dataclass(frozen=True)
class SampleSpans:
    """Where a sample is among the token ids of its source."""

    corpus: CorpusIds
    data: DataConfig
    spans: Sequence[Sequence[int]]
    """The first token and the length of each piece. There are none if they are not known."""
    is_without_copies: bool


def places_of(samples: Sequence[SampleSpans | None], most_bytes: float) -> list[str]:
    """Return a text such as "a.jsonl, row 7" for each sample, or "". No source above `most_bytes` is read again."""
    documents = [_documents(sample) if sample else [] for sample in samples]
    rows: dict[int, dict[int, str]] = {}
    for sample in filter(None, samples):
        if id(sample.corpus) not in rows:  # each source is read once
            same = zip(samples, documents, strict=True)
            wanted = {number for other, own in same if other and other.corpus is sample.corpus for number in own}
            rows[id(sample.corpus)] = _rows(sample, wanted) if sample.corpus.record.bytes <= most_bytes else {}
    pairs = zip(samples, documents, strict=True)
    return [_words(sample, own, rows[id(sample.corpus)]) if sample else "" for sample, own in pairs]


def _words(sample: SampleSpans, documents: Sequence[int], rows: dict[int, str]) -> str:
    """Format the place of one sample: by file and row where known, else by document, else by token."""
    source = _last_name(sample.data.source)
    if not documents:
        return ", ".join(f"{source} from token {start + 1:,}" for start, _ in sample.spans)
    places = list(dict.fromkeys(rows.get(number, f"{source}, document {number + 1}") for number in documents))
    file = places[0].rpartition(", ")[0]
    later = (place.removeprefix(f"{file}, ") for place in places[1:])
    return (" to " if len(sample.spans) == 1 else " and ").join([places[0], *later])


def _last_name(url: str) -> str:
    """Return a name without its folders, and without the credentials that a URL may have."""
    return url.partition("?")[0].rstrip("/").rpartition("/")[2]


def _documents(sample: SampleSpans) -> list[int]:
    """Return the numbers of a sample's rows, or of the first and the last document of its text."""
    corpus = sample.corpus
    if not (sample.spans and isinstance(corpus, Tokenised) and isinstance(corpus.ids, np.ndarray)):
        return []
    if corpus.index is not None:
        ends = np.cumsum(corpus.index[:, 0], dtype=np.int64)
        return [int(np.searchsorted(ends, start, "right")) for start, _ in sample.spans]
    if corpus.separator is None or corpus.record.has_given_ids:
        return []
    ((start, length),) = sample.spans
    before = corpus.ids[:start]
    pieces = (before[at : at + _COUNTED_AT_ONCE] for at in range(0, start, _COUNTED_AT_ONCE))
    first = sum(int(np.count_nonzero(piece == corpus.separator)) for piece in pieces)
    return [first, first + int(np.count_nonzero(corpus.ids[start : start + length - 1] == corpus.separator))]


def _rows(sample: SampleSpans, documents: Collection[int]) -> dict[int, str]:
    """Return the file and row of these documents; nothing if the source cannot be read as files."""
    if not documents or sample.data.kept_tokens:  # the source of kept tokens may be another one by now
        return {}
    with suppress(DataError, OSError):
        numbered = zip(range(max(documents) + 1), _row_of_each_document(sample), strict=False)
        return {number: row for number, row in numbered if number in documents}
    return {}


def _row_of_each_document(sample: SampleSpans) -> Iterator[str]:
    """Read the source again, and yield the file and row of each document, in the order of the token ids."""
    from orchestrator.data.corpus.parts import Part  # it imports readers that plain text does not need

    data = sample.data
    files = open_corpus(data)
    if not isinstance(files, TextFiles):
        return
    listing = files.listing()
    row = ""

    def read() -> Iterator[Document]:
        nonlocal row
        for name in listing.names:
            notes = Notes()
            file = name.partition("?")[0] if listing.folder else _last_name(name)
            part = Part(replace(listing, names=[name]), 0, is_saved_dataset=isinstance(files, SavedDataset))
            for count, document in enumerate(part.open(data, notes), 1):
                number = count + notes.total(Topic.SKIPPED)
                row = file + (f", row {number}" if number > 1 or _WITH_ROWS.search(name) else "")
                yield document

    tokenizer = sample.corpus.tokenizer
    seen: set[str] = set()
    for document in documents_of(read(), data, Notes(), tokenizer, begin_written(files, tokenizer)):
        if sample.is_without_copies:
            if (content := digest(bytes(document))) in seen:
                continue
            seen.add(content)
        yield row
