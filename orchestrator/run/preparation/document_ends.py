"""Finds the token that divides the documents in ids which another program has made.

It need not be the end-of-text token of `data.tokenizer`: a chat model's is the end of a turn, and some programs only
put the beginning of a text before each document.

So `separator.py` has a few stretches of the ids read (*samples*), in which the special tokens (*marks*) are counted.
The *divider* is the mark that an index shows at the ends of documents, or else the one that the counts suggest.

An *index* is a list of the documents' ends, which some formats store beside the ids. Without one, in `<bos> text <bos>
text` the divider is `<bos>`, and in `<bos> text <eos> <bos> text <eos>` it is the expected `<eos>`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from orchestrator.data.stored.bin_ids import FileIds, JoinedFiles
from orchestrator.data.stored.place import side_by_side
from orchestrator.data.tokens.id_store import Tokens, TokenSequence
from orchestrator.data.tokens.tokenizer import SubwordTokenizer, Tokenizer

_FILES = 512
_PLACES = 64
"""Samples come from at most `_FILES` files. With few files, they are spread over about `_PLACES` places in all."""
_SAMPLE_TOKENS = 1 << 14
_MORE_OFTEN = 4
"""Another special token divides the documents if it occurs this many times as often as the expected one."""
_ENOUGH = 8
"""A single file or place has a divider of its own if that occurs this often. Fewer may be inside of one document."""


@dataclass(frozen=True)
class DocumentEnds:
    """What samples of a source say about its documents."""

    dividers: dict[int, str]
    """Each id that divides documents, with the first file that has it, or an empty name."""
    tokens: int
    """The number of ids in the samples."""
    counts: Counter[int]
    """How often the samples have each special token, and the expected divider."""
    documents: int
    """The documents that end in the samples, as far as an index says so."""


@dataclass(frozen=True)
class _Sample:
    name: str
    tokens: int
    counts: Counter[int]
    last_tokens: list[int] = field(default_factory=list)
    """The last token of each document that an index shows in the sample."""


def document_ends(ids: TokenSequence, tokenizer: Tokenizer, expected: int | None) -> DocumentEnds:
    """Read samples of a source. `expected` is the id that divides documents unless they say otherwise.

    Raises DataError.
    """
    marks = set() if expected is None else {expected}
    if isinstance(tokenizer, SubwordTokenizer):
        marks |= set(tokenizer.special_ids) - {tokenizer.unknown}
    if isinstance(ids, JoinedFiles):
        files = _evenly([file for file in ids.files if file.tokens], _FILES)
        places = [(file, at) for file in files for at in _starts(file.file.tokens, max(1, _PLACES // len(files)))]
        samples = list(side_by_side(lambda place: _of_file(*place, marks), places))
    else:
        pieces = side_by_side(lambda at: ids[at : at + _SAMPLE_TOKENS], _starts(len(ids), _PLACES))
        samples = [_Sample("", len(piece), _counted(piece, marks)) for piece in pieces]
    counts = sum((sample.counts for sample in samples), Counter[int]())
    usual = _divider(counts, expected, tokenizer.beginning)
    dividers: dict[int, str] = {}
    by_index: dict[str, int] = {}
    for sample in samples:
        # An index decides for its file if most of its documents end in the same mark. Otherwise the counts do.
        last, number = next(iter(Counter(sample.last_tokens).most_common(1)), (-1, 0))
        if last in marks and 2 * number > len(sample.last_tokens):
            by_index[sample.name] = last
        divider = by_index.get(sample.name, _divider(sample.counts, usual, tokenizer.beginning))
        if divider is None:
            continue
        if sample.name in by_index or divider == usual or sample.counts[divider] >= _ENOUGH:
            dividers.setdefault(divider, sample.name)
    indexed = [sample for sample in samples if sample.last_tokens]
    if indexed:  # so that documents and counts are of the same ids
        samples = indexed
        counts = sum((sample.counts for sample in indexed), Counter[int]())
    documents = sum(len(sample.last_tokens) for sample in indexed)
    return DocumentEnds(dividers, sum(sample.tokens for sample in samples), counts, documents)


def _of_file(file: FileIds, start: int, marks: set[int]) -> _Sample:
    """Count the marks in a sample of a file's ids. Only the sample at the beginning of a file reads its index."""
    name = file.file.name
    ids = file.stored(start, min(file.file.tokens, start + _SAMPLE_TOKENS))
    counts = _counted(ids, marks)
    if start or not file.file.documents:
        return _Sample(name, len(ids), counts)
    ends = np.unique(file.ends(0, min(file.file.documents, _SAMPLE_TOKENS)))
    last_tokens = ids[ends[(ends > 0) & (ends <= len(ids))] - 1].tolist()
    if not last_tokens:  # the first document is longer than the sample
        last_tokens = file.stored(file.file.tokens - 1, file.file.tokens).tolist()
        counts.update(marks.intersection(last_tokens))
    if file.added_end is not None:
        last_tokens = [file.added_end] * len(last_tokens)
        counts.update(last_tokens)
    return _Sample(name, len(ids), counts, last_tokens)


def _counted(ids: Tokens, marks: set[int]) -> Counter[int]:
    """Count the marks in these ids. A run of one token, such as padding, counts once."""
    is_first = np.append(True, ids[1:] != ids[:-1])
    return Counter(ids[is_first & np.isin(ids, list(marks))].tolist())


def _divider(counts: Counter[int], expected: int | None, beginning: int | None) -> int | None:
    """Return the id that divides a text with these counts of special tokens; None if it has none.

    It is `expected`, unless that is missing, or the most frequent other mark or `beginning` is far more frequent.
    """
    others = sorted(counts.keys() - {expected, beginning}, key=lambda token: (counts[token], token), reverse=True)
    candidates = [*others[:1], *([beginning] if beginning is not None and counts[beginning] else [])]
    if expected is None or not counts[expected]:
        return next(iter(candidates), None)
    if len(others) > 1 and _MORE_OFTEN * counts[others[1]] > counts[others[0]]:
        candidates.remove(others[0])  # the marks of turns come in pairs, many times in each document
    return next((token for token in candidates if counts[token] >= _MORE_OFTEN * counts[expected]), expected)


def _starts(tokens: int, most: int) -> Sequence[int]:
    return _evenly(range(0, tokens, _SAMPLE_TOKENS), most)


def _evenly[T](items: Sequence[T], most: int) -> Sequence[T]:
    return items[:: max(1, -(-len(items) // most))]
