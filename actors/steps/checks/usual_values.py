"""What is usual at a boundary. An unusual value convicts nobody and changes nothing: a twin looks at it."""

from __future__ import annotations

import math
import statistics
from collections import deque

from actors.steps.shared.endpoints import has_handle
from actors.steps.shared.shard_jobs import Tensors

# Values that are remembered, of all senders together, and how many it takes to judge.
KEPT = 32
FEWEST = 6

FACTOR = 3.0
"""A size is unusual this far outside those that are remembered."""
DEVIATIONS = 4.0
"""A loss is unusual this many standard deviations above their mean."""

# The mean of a tensor is unusual if it has turned this far, and this many times as far as the remembered ones.
TURN = 0.5
TURN_FACTOR = 1.5

# Results that are remembered, and about how many values of each.
KEPT_SAMPLES = 256
SAMPLED = 256


class Sizes:
    """The recent sizes of the activations that arrive, or of the gradients, by which an unusual one is recognised."""

    def __init__(self) -> None:
        self._usual: deque[float] = deque(maxlen=KEPT)

    def add(self, value: float) -> None:
        """Remember a value that was usual, or that a twin has confirmed."""
        if math.isfinite(value):
            self._usual.append(value)

    def is_unusual(self, value: float) -> bool:
        """Whether a value is a reason for a check."""
        if len(self._usual) < FEWEST:
            return not 0 < value < math.inf
        return not min(self._usual) / FACTOR <= value <= max(self._usual) * FACTOR


class Turns(Sizes):
    """The recent changes of direction of the tensors' means.

    Tokens of all microbatches have much in common, which noise and flipped ones lack.
    """

    def is_unusual(self, value: float) -> bool:
        """Whether a value is a reason for a check."""
        return value > max(TURN, TURN_FACTOR * max(self._usual, default=0.0))


class Repeats:
    """Samples of the last results: one that comes again for another microbatch may be replayed."""

    def __init__(self) -> None:
        self._seen: dict[bytes, tuple[int, int]] = {}

    def is_repeat(self, tensors: Tensors, microbatch: tuple[int, int]) -> bool:
        """Remember the largest tensor of a message, as its labels may be fresh; return whether it has come before."""
        if has_handle(tensors):  # only a liar replays, and its labels say nothing
            return False
        if len(tensors) > 3 and tensors[-2].ndim == 1:  # the user's columns come last, and may well be repeated
            tensors = tensors[:-1]
        values = max(tensors, key=lambda array: array.nbytes).reshape(-1)
        sample = values[:: len(values) // SAMPLED | 1].tobytes()
        before = self._seen.pop(sample, microbatch)
        self._seen[sample] = microbatch
        if len(self._seen) > KEPT_SAMPLES:
            del self._seen[next(iter(self._seen))]
        return before != microbatch


class Losses(Sizes):
    """The recent losses of the microbatches that pass, by which an unusual one is recognised."""

    def is_unusual(self, value: float) -> bool:
        """Whether a value is a reason for a check."""
        if len(self._usual) < FEWEST:
            return not math.isfinite(value)
        mean = statistics.fmean(self._usual)
        deviation = math.sqrt(statistics.fmean((one - mean) * (one - mean) for one in self._usual))
        return not value <= mean + DEVIATIONS * deviation

    def add(self, value: float) -> None:
        """Remember a loss. It is what a neighbour says, and may be absurd."""
        if abs(value) < 1e9:
            super().add(value)
