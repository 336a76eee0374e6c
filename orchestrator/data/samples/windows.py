"""Divides the tokens of a corpus into training and validation samples.

A window is a sample of T + 1 tokens. Windows have a stride of T: window i has inputs iT .. iT + T - 1 and targets
iT + 1 .. iT + T, so every token is predicted once. Up to T tokens at the end are not used.

Blocks of neighbouring windows are held out for validation. They are scattered over the corpus, so training and
validation have the same kind of text. Neighbouring windows share a token (the last target of one is the first input of
the next). To share no token with training, the windows of a held-out block of W begin one token later, which leaves
W - 1 of them.

The held-out blocks depend on the number of tokens, T and the share, but not on the run's seed. So runs with different
seeds are comparable, and a run that resumes with another seed does not train on its validation data.

With T = 4 and a held-out block of W = 3, these are the tokens of each window:

    window      0       1       2        3 to 5            6
    training    0..4    4..8    8..12                      24..28
    held out                             13..17, 17..21
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from orchestrator.data.errors import DataError, TooFewTokensError
from orchestrator.data.samples.permutation import Permutation
from orchestrator.data.tokens.id_store import Tokens, TokenSequence

_MAX_BLOCKS = 1024
_MAX_HOLDOUT = 0.5


@dataclass(frozen=True)
class Windows:
    """Positions of the windows of a corpus. Each window has `seq_len` + 1 tokens."""

    seq_len: int
    """Stride T between windows, in tokens."""
    train: int
    """Number of training windows."""
    validation: int
    """Number of held-out windows."""
    block: int
    """Number of windows W in a held-out block, before the shift by one token."""
    held: tuple[int, ...]
    """Numbers of the held-out blocks, ascending. Block k covers windows kW .. kW + W - 1."""
    train_before: npt.NDArray[np.int64]
    """Number of training windows before each held-out block."""

    def train_start(self, window: int) -> int:
        """Return the first token of training window `window`, counted from 0 in the order of the corpus."""
        assert 0 <= window < self.train, (window, self.train)
        held_before = int(np.searchsorted(self.train_before, window, side="right"))
        return (window + held_before * self.block) * self.seq_len

    def validation_start(self, window: int) -> int:
        """Return the first token of held-out window `window`, counted from 0 in the order of the corpus."""
        assert 0 <= window < self.validation, (window, self.validation)
        number, inside = divmod(window, self.block - 1)
        return (self.held[number] * self.block + inside) * self.seq_len + 1

    def train_sample(self, ids: TokenSequence, window: int) -> Tokens:
        """Return a training window, shape [T + 1]."""
        start = self.train_start(window)
        return ids[start : start + self.seq_len + 1]

    def validation_sample(self, ids: TokenSequence, window: int) -> Tokens:
        """Return a held-out window, shape [T + 1]."""
        start = self.validation_start(window)
        return ids[start : start + self.seq_len + 1]

    def chosen(self) -> ChosenWindows:
        """Return the same windows, with a list of the held-out ones."""
        numbers = np.add.outer(np.array(self.held, np.int64) * self.block, np.arange(self.block - 1)).ravel()
        skipped = np.arange(len(self.held) + 1) * self.block
        return ChosenWindows(self.seq_len, self.train, numbers * self.seq_len + 1, self.train_before, skipped)


@dataclass(frozen=True)
class ChosenWindows:
    """The windows of a corpus, with a list of the held-out ones.

    Unlike in `Windows`, the gaps in the training windows have any length.
    """

    seq_len: int
    train: int
    starts: npt.NDArray[np.int64]
    """First token of each held-out window, ascending."""
    train_before: npt.NDArray[np.int64]
    """Number of training windows before each gap."""
    skipped: npt.NDArray[np.int64]
    """Number of windows in the first 0, 1, ... gaps."""

    @property
    def validation(self) -> int:
        """Number of held-out windows."""
        return len(self.starts)

    def train_start(self, window: int) -> int:
        """Return the first token of a training window."""
        return (window + int(self.skipped[np.searchsorted(self.train_before, window, side="right")])) * self.seq_len

    def validation_start(self, window: int) -> int:
        """Return the first token of a held-out window."""
        return int(self.starts[window])

    def train_sample(self, ids: TokenSequence, window: int) -> Tokens:
        """Return a training window, shape [T + 1]."""
        start = self.train_start(window)
        return ids[start : start + self.seq_len + 1]

    def validation_sample(self, ids: TokenSequence, window: int) -> Tokens:
        """Return a held-out window, shape [T + 1]."""
        return ids[self.starts[window] : self.starts[window] + self.seq_len + 1]


def windows_around(held: list[tuple[int, int]], tokens: int, seq_len: int) -> ChosenWindows:
    """Hold out these ranges (first token and length, ascending), and train on the windows that do not touch them."""
    total = (tokens - 1) // seq_len
    starts: list[int] = []
    before = []
    skipped = [0]
    end = 0
    for start, length in held:
        starts += range(start, start + length - seq_len, seq_len)
        # Training skips the windows from `first` up to `end`, which share a token with this range.
        first = max(end, (start - 1) // seq_len)
        end = max(first, min(total, (start + length - 1) // seq_len + 1))
        before.append(first - skipped[-1])
        skipped.append(skipped[-1] + end - first)
    arrays = (np.array(numbers, np.int64) for numbers in (sorted(starts), before, skipped))
    return ChosenWindows(seq_len, total - skipped[-1], *arrays)


def plan_windows(tokens: int, seq_len: int, holdout: float, source: str) -> Windows:
    """Split `tokens` tokens of `source` into windows of T = `seq_len`, with a share `holdout` of them held out.

    At least one window is held out unless the share is 0. Raises DataError for a share outside [0, 0.5], for T < 2,
    and for a corpus too short to leave a window on either side.
    """
    check_split(seq_len, holdout)
    total = (tokens - 1) // seq_len
    wanted = max(1, int(total * holdout)) if holdout else 0
    # About sqrt(wanted) blocks of sqrt(wanted) windows. Each is one window longer, since the shift costs one.
    blocks = min(_MAX_BLOCKS, math.isqrt(wanted))
    block = wanted // blocks + 1 if blocks else 0
    train = total - blocks * block
    if train < 1:
        needed = (3 if holdout else 1) * seq_len + 1
        raise TooFewTokensError(
            f"data.source '{source}' has {max(tokens, 0)} tokens, too few for a window of train.seq_len + 1 = "
            f"{seq_len + 1} tokens to train on{' and one to hold out' if holdout else ''}: use a corpus of at least "
            f"{needed} tokens or a smaller train.seq_len."
        )
    held = _held_blocks(total // block, blocks) if blocks else ()
    before = np.array([(number - rank) * block for rank, number in enumerate(held)], dtype=np.int64)
    return Windows(seq_len, train, blocks * (block - 1), block, held, before)


def _held_blocks(of: int, blocks: int) -> tuple[int, ...]:
    scattered = Permutation(of, "holdout")
    return tuple(sorted(scattered(position) for position in range(blocks)))


def check_split(seq_len: int, holdout: float) -> None:
    """Raise DataError for a length or a held-out share with which no corpus can be divided."""
    if not 0 <= holdout <= _MAX_HOLDOUT:
        raise DataError(
            f"data.holdout {holdout} is outside [0, {_MAX_HOLDOUT}]; it is the fraction of windows to validate on."
        )
    if seq_len < 2:
        raise DataError(f"train.seq_len {seq_len} is too short; a sample needs at least 2 tokens.")
