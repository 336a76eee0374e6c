"""Finds the held-out text of a run again in a corpus that has changed, so that a resumed run goes on holding it out.

The usual split depends on the size of the corpus: after it has grown, most held-out samples would be ones that the
model has trained on. Hashes find the old ones wherever text was added, and do not give away the text itself.

`passages` hashes the held-out text of the old corpus. `locate` finds those hashes in the new one, and returns their
token ranges as the setting `checkpoint.held_out` ("start+length,..."). `with_held_out` applies that setting.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.samples.conversations import ConversationSamples
from orchestrator.data.samples.leaks import Samples
from orchestrator.data.samples.windows import Windows, windows_around
from orchestrator.data.tokens.id_store import Tokens, TokenSequence

MAX_PASSAGES = 512
"""The maximum number of held-out passages. Their ranges are a setting, which has to fit into a ticket."""
_RANGES = re.compile(r"\d{1,18}\+\d{1,18}(,\d{1,18}\+\d{1,18})*")
_BASE = 0x9E3779B97F4A7C15
_TOKENS_AT_ONCE = 2**20
_MAX_CANDIDATES = 64


class Passage(NamedTuple):
    """Held-out tokens that follow each other: neighbouring windows, or one conversation."""

    length: int
    beginning: int
    """Rolling hash of the first window; 0 for a conversation."""
    hash: str


def passages(ids: TokenSequence, samples: Samples) -> list[Passage]:
    """Return what is held out, up to `MAX_PASSAGES` that are spread over the corpus."""
    if isinstance(samples, ConversationSamples):
        return [Passage(length, 0, _hash(ids, start, length)) for start, length in _spread(samples.held.tolist())]
    starts = (samples.chosen() if isinstance(samples, Windows) else samples).starts
    stride = samples.seq_len
    # Neighbouring windows form one passage.
    runs = np.split(starts, np.flatnonzero(np.diff(starts) != stride) + 1) if len(starts) else []
    held = []
    for start, length in _spread([[int(run[0]), len(run) * stride + 1] for run in runs]):
        _, hashes = next(_rolling(ids[start : start + stride + 1], stride + 1))
        held.append(Passage(length, int(hashes[0]), _hash(ids, start, length)))
    return held


def locate(wanted: Sequence[Passage], ids: TokenSequence, samples: Samples) -> str:
    """Return `checkpoint.held_out` for the passages that a corpus has exactly once; empty if it has none."""
    if isinstance(samples, ConversationSamples):
        places = np.concatenate([samples.trained, samples.held])
        candidates = places[np.isin(places[:, 1], [passage.length for passage in wanted])].tolist()
    else:
        candidates = list(_candidates(wanted, ids, samples.seq_len + 1))
    places_by_hash: dict[str, set[tuple[int, int]]] = {passage.hash: set() for passage in wanted}
    for start, length in candidates:
        places_by_hash.get(_hash(ids, start, length), set()).add((start, length))
    once = sorted(places.pop() for places in places_by_hash.values() if len(places) == 1)
    return ",".join(f"{start}+{length}" for start, length in once)


def with_held_out(samples: Samples, held_out: str, tokens: int) -> Samples:
    """Return the samples in which exactly the ranges of `checkpoint.held_out` are held out. Raises DataError."""
    pairs = re.findall(r"(\d+)\+(\d+)", held_out) if _RANGES.fullmatch(held_out) else []
    ranges = sorted((int(start), int(length)) for start, length in pairs)
    if isinstance(samples, ConversationSamples):
        places = np.concatenate([samples.trained, samples.held])
        places = places[np.argsort(places[:, 0])]
        is_held = np.isin(places[:, 0], [start for start, _ in ranges])
        kept: Samples = replace(samples, trained=places[~is_held], held=places[is_held])
    else:
        kept = windows_around([span for span in ranges if sum(span) <= tokens], tokens, samples.seq_len)
    if not (kept.train and kept.validation):
        raise DataError("checkpoint.held_out does not fit this corpus; leave it out, as the launcher sets it.")
    return kept


def _spread(ranges: list[list[int]]) -> list[list[int]]:
    """Return at most `MAX_PASSAGES` evenly spaced ranges."""
    return ranges[:: -(-len(ranges) // MAX_PASSAGES) or 1]


def _hash(ids: TokenSequence, start: int, length: int) -> str:
    return digest(ids[start : start + length].tobytes())


def _candidates(wanted: Sequence[Passage], ids: TokenSequence, window: int) -> Iterator[tuple[int, int]]:
    """Yield start and length of the places that begin like a passage, unless very many do."""
    beginnings = np.unique(np.array([passage.beginning for passage in wanted], np.uint64))
    places: dict[int, list[int]] = defaultdict(list)
    if not len(beginnings):
        return
    for offset, hashes in _rolling(ids, window):
        hits = np.flatnonzero(beginnings[np.searchsorted(beginnings[:-1], hashes)] == hashes)
        for beginning in np.unique(hashes[hits]):
            known = places[int(beginning)]
            known += (offset + hits[hashes[hits] == beginning][: _MAX_CANDIDATES + 1 - len(known)]).tolist()
    for passage in wanted:
        if len(starts := places[passage.beginning]) <= _MAX_CANDIDATES:
            yield from ((start, passage.length) for start in starts)


def _rolling(ids: TokenSequence, window: int) -> Iterator[tuple[int, Tokens]]:
    """Yield the polynomial hash modulo 2**64 of the window at every place (Karp and Rabin), with the first place."""
    size = min(len(ids), _TOKENS_AT_ONCE + window)
    powers, inverses = (np.cumprod(np.full(size, base, np.uint64)) for base in (_BASE, pow(_BASE, -1, 2**64)))
    # With prefix sums of id * base^position, a window's hash is the difference of two sums, divided by base^start. The
    # base is odd, so it has an inverse modulo 2**64.
    for offset in range(0, len(ids) - window + 1, _TOKENS_AT_ONCE):
        chunk = ids[offset : offset + _TOKENS_AT_ONCE + window - 1].astype(np.uint64)
        sums = np.concatenate([np.zeros(1, np.uint64), np.cumsum(chunk * powers[: len(chunk)])])
        yield offset, (sums[window:] - sums[:-window]) * inverses[: len(chunk) - window + 1]
