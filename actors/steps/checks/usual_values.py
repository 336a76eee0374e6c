"""Recognises activations, gradients and losses that look unusual, so that their passes get a spot check.

`Witness` keeps these histories of what the neighbouring stages send. An unusual value convicts nobody and changes no
result. It only makes a *twin*, another replica of the sender's stage, recompute the pass.
"""

from __future__ import annotations

import math
import statistics
from collections import deque

from actors.steps.shared.endpoints import has_handle
from actors.steps.shared.shard_jobs import Tensors

# How many values a history keeps, of all senders together, and how many it needs in order to judge.
KEPT = 32
FEWEST = 6

FACTOR = 3.0
"""A size is unusual if it is outside the remembered range by this factor."""
DEVIATIONS = 4.0
"""A loss is unusual this many standard deviations above their mean."""

# A *turn* is 1 minus the cosine between a tensor's mean over its tokens and earlier means. It is unusual if it exceeds
# both `TURN`, and `TURN_FACTOR` times the largest remembered turn.
TURN = 0.5
TURN_FACTOR = 1.5

# How many results `Repeats` remembers, and about how many values of each.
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
    """Keeps samples of the last results, to notice one that is replayed for another microbatch."""

    def __init__(self) -> None:
        self._seen: dict[bytes, tuple[int, int]] = {}

    def is_repeat(self, tensors: Tensors, microbatch: tuple[int, int]) -> bool:
        """Remember a sample of a message's largest tensor, and return whether it came before for another microbatch.

        The other tensors are ignored, since a replayed result may come with fresh labels.
        """
        if has_handle(tensors):  # a direct link in one cluster: only a liar replays, and the labels say nothing
            return False
        if len(tensors) > 3 and tensors[-2].ndim == 1:  # the user's columns come last, and may well be repeated
            tensors = tensors[:-1]
        values = max(tensors, key=lambda array: array.nbytes).reshape(-1)
        stride = (len(values) // SAMPLED) | 1  # odd, and at least 1
        sample = values[::stride].tobytes()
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
        deviation = math.sqrt(statistics.fmean((loss - mean) * (loss - mean) for loss in self._usual))
        return not value <= mean + DEVIATIONS * deviation

    def add(self, value: float) -> None:
        """Remember a loss unless it is absurdly large. It is only a neighbour's claim."""
        if abs(value) < 1e9:
            super().add(value)
