"""Decides `model.separator_id`: the token that ends a text, and at which `model.mask_documents` divides rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.steered import sources_of
from orchestrator.data.stored.bin_ids import FileIds, JoinedFiles
from orchestrator.data.stored.place import side_by_side
from orchestrator.data.tokens.id_store import Tokens, TokenSequence
from orchestrator.data.tokens.tokenizer import SubwordTokenizer, Tokenizer

RARE = 20
"""Masks do next to nothing if only one in this many rows has the separator."""

_FILES = 512
_PLACES = 64
"""Samples are taken from this many files at most, and from this many places if there are fewer files."""
_SAMPLE_TOKENS = 1 << 14
_MORE_OFTEN = 4
"""Another special token divides the documents if it occurs this many times as often as the expected one."""
_ENOUGH = 8
"""A single file or place has a divider of its own if that occurs this often. Fewer may be inside of one document."""


def with_separator(config: RunConfig, separator: int | None, *, is_needed: bool = False) -> RunConfig:
    """Return the config with this separator if it names none, and has masks or `is_needed`. Raises ConfigError."""
    model = config.model
    if model.separator_id >= 0 or not (model.mask_documents or is_needed):
        return config
    if separator is None:
        raise ConfigError(
            "model.mask_documents needs the token between documents, and these data show none: name its id in "
            "model.separator_id, or set model.mask_documents=false."
        )
    return replace(config, model=replace(model, separator_id=separator))


def with_found_separator(
    config: RunConfig, tokens: CorpusTokens | MixedTokens, *, has_begun: bool
) -> tuple[RunConfig, list[str]]:
    """Return the config with the token in which the documents end, and lines that say so.

    Raises ConfigError if no single token does, unless the user has chosen one or the training `has_begun`.
    """
    model = config.model
    tokenizer = tokens.tokenizer
    if model.separator_id >= tokenizer.vocab_size:  # the caller compares it with the model's vocabulary
        return config, []
    is_named = model.separator_id >= 0
    expected = model.separator_id if is_named else tokenizer.separator
    dividers: dict[int, str] = {}
    sampled = []
    for _, source in sources_of(tokens):
        corpus = source.corpus
        if corpus.index is not None:
            continue
        if corpus.record.has_given_ids or (model.mask_documents and expected != corpus.separator):
            sampled.append(_document_ends(corpus.ids, tokenizer, expected))
            dividers = sampled[-1].dividers | dividers
        elif corpus.separator is not None and not is_named:  # Tessera's own tokenising has written it
            dividers.setdefault(corpus.separator, "")
    lines = []
    if not is_named and len(dividers) == 1 and expected not in dividers:
        (expected,) = dividers
        config = with_separator(config, expected, is_needed=True)
        lines.append(f"The documents end in {_named(expected, tokenizer)}, so that ends what the model writes.")
    config = with_separator(config, expected)
    if expected is None:
        return config, lines
    is_absent = model.mask_documents and any(not ends.counts[expected] for ends in sampled)
    for fault in _faults(config, expected, dividers, sampled, tokenizer):
        if not has_begun and (is_absent or not is_named):
            raise ConfigError(f"{config.data.named}: {fault}.")
        return config, [*lines, f"Warning: {fault}."]
    return config, lines


def _faults(
    config: RunConfig, separator: int, dividers: dict[int, str], sampled: list[DocumentEnds], tokenizer: Tokenizer
) -> Iterator[str]:
    """Yield each reason why the separator does not divide all documents, with the remedy."""
    own = _named(separator, tokenizer)
    if dividers.keys() - {separator}:
        found = (_named(token, tokenizer) + f" in {name}" * bool(name) for token, name in sorted(dividers.items()))
        yield (
            f"the documents end in {', '.join(found)}, but the model would end a text only at {own}: tokenise all "
            "with the same end, or choose one in model.separator_id"
        )
    remedy = "tokenise with it after each document, or set model.mask_documents=false"
    for ends in sampled if config.model.mask_documents else ():
        count = ends.counts[separator]
        if 2 * count < ends.documents:
            yield f"only {count:,} of {ends.documents:,} documents end in {own}, so masks do not divide them: {remedy}"
        elif not count or (not ends.documents and ends.tokens > RARE * config.train.seq_len * count):
            times = f"{count:,} time{'s' * (count != 1)}"
            yield f"{own} occurs {times} in {ends.tokens:,} tokens, so masks divide hardly any row: {remedy}"


def _named(token: int, tokenizer: Tokenizer) -> str:
    name = tokenizer.added.get(token) if isinstance(tokenizer, SubwordTokenizer) else None
    return f"id {token} ({name})" if name else f"id {token}"


# Finds the token that divides the documents in ids which another program has made.
#
# It need not be the end-of-text token of `data.tokenizer`: a chat model's is the end of a turn, and some programs only
# put the beginning of a text before each document.


@dataclass(frozen=True)
class DocumentEnds:
    """What samples of a source say about its documents."""

    dividers: dict[int, str]
    """Each id that divides documents, with the first file that has it, or an empty name."""
    tokens: int
    """The number of ids in the samples."""
    counts: Counter[int]
    """How often they have each special token, and the expected one."""
    documents: int
    """The documents that end in the samples, as far as an index says so."""


@dataclass(frozen=True)
class _Sample:
    name: str
    tokens: int
    counts: Counter[int]
    last_tokens: list[int] = field(default_factory=list)
    """Those of the documents that an index shows."""


def _document_ends(ids: TokenSequence, tokenizer: Tokenizer, expected: int | None) -> DocumentEnds:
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
        last, number = next(iter(Counter(sample.last_tokens).most_common(1)), (-1, 0))
        if last in marks and 2 * number > len(sample.last_tokens):
            by_index[sample.name] = last
        divider = by_index.get(sample.name, _divider(sample.counts, usual, tokenizer.beginning))
        if divider is not None and (sample.name in by_index or divider == usual or sample.counts[divider] >= _ENOUGH):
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
    """A run of one token, such as padding, counts once."""
    is_first = np.append(True, ids[1:] != ids[:-1])
    return Counter(ids[is_first & np.isin(ids, list(marks))].tolist())


def _divider(counts: Counter[int], expected: int | None, beginning: int | None) -> int | None:
    """Return the id that divides a text with these special tokens."""
    others = sorted(counts.keys() - {expected, beginning}, key=lambda token: (counts[token], token), reverse=True)
    found = [*others[:1], *([beginning] if beginning is not None and counts[beginning] else [])]
    if expected is None or not counts[expected]:
        return next(iter(found), None)
    if len(others) > 1 and _MORE_OFTEN * counts[others[1]] > counts[others[0]]:
        found.remove(others[0])  # the marks of turns come in pairs, many times in each document
    return next((token for token in found if counts[token] >= _MORE_OFTEN * counts[expected]), expected)


def _starts(tokens: int, most: int) -> Sequence[int]:
    return _evenly(range(0, tokens, _SAMPLE_TOKENS), most)


def _evenly[T](items: Sequence[T], most: int) -> Sequence[T]:
    return items[:: max(1, -(-len(items) // most))]
