"""Keeps text out of validation that training sees through an equal document.

Training is left as it is where that is possible: held-out samples with such text are only not validated on.

`repeats` is the table of the documents that occur more than once (`tokens/repeats.py`), with their token ranges. It
marks a document as *long* if it is more than a heading or a phrase, which unrelated texts may share.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import numpy.typing as npt

from orchestrator.data.samples.conversations import ConversationSamples, Numbers
from orchestrator.data.samples.windows import ChosenWindows, Windows
from orchestrator.data.tokens.id_store import Tokens

Samples = Windows | ChosenWindows | ConversationSamples

ENOUGH = 64
"""This many held-out samples give a useful loss, however many were planned."""
_REPEATS_AT_ONCE = 2**16


def without_leaks(samples: Samples, repeats: Tokens) -> Samples:
    """Return the samples without the held-out ones that have text of `repeats`; perhaps none is left."""
    if not len(repeats) or not samples.validation:
        return samples
    if isinstance(samples, ConversationSamples):
        starts, lengths = samples.held.T
        return replace(samples, held=samples.held[_repeated(starts, starts + lengths, repeats)[0] == 0])
    chosen = samples.chosen() if isinstance(samples, Windows) else samples
    length = samples.seq_len + 1
    of_any, of_long = _repeated(chosen.starts, chosen.starts + length, repeats)
    # A window is clean if it has no token of a long repeated document, and at most half of it is repeated at all.
    is_clean: npt.NDArray[np.bool_] = (of_long == 0) & (2 * of_any <= length)
    return samples if is_clean.all() else replace(chosen, starts=chosen.starts[is_clean])


def first_tokens(samples: Samples) -> Numbers:
    """Return where each held-out sample begins, ascending."""
    if isinstance(samples, ConversationSamples):
        return samples.held[:, 0]
    return (samples.chosen() if isinstance(samples, Windows) else samples).starts


def is_enough(clean: Samples, of: Samples) -> bool:
    """Whether the result of `without_leaks` has enough to validate on."""
    return 2 * clean.validation >= of.validation or clean.validation >= ENOUGH


def _repeated(starts: Numbers, ends: Numbers, repeats: Tokens) -> tuple[Numbers, Numbers]:
    """Return how many tokens of each range are of repeated documents, and of long ones. The ranges ascend."""
    counts = np.zeros((2, len(starts)), np.int64)
    for at in range(0, len(repeats), _REPEATS_AT_ONCE):
        chunk = repeats[at : at + _REPEATS_AT_ONCE]
        near = slice(np.searchsorted(ends, chunk["start"][0]), np.searchsorted(starts, chunk["end"][-1]))
        for count, documents in zip(counts, (chunk, chunk[chunk["is_long"]]), strict=True):
            count[near] += _tokens_before(ends[near], documents) - _tokens_before(starts[near], documents)
    return counts[0], counts[1]


def _tokens_before(places: Numbers, documents: Tokens) -> Numbers:
    """Return how many tokens of the documents come before each place."""
    starts = np.append(0, documents["start"])
    ends = np.append(0, documents["end"])
    last = np.searchsorted(starts, places, side="right") - 1
    # Sum all documents that begin at or before the place, and take off what the last of them has beyond it.
    before: Numbers = np.cumsum(ends - starts)[last] - np.maximum(0, ends[last] - places)
    return before
