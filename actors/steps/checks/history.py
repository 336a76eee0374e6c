"""What is usual at a boundary. An unusual value convicts nobody and changes nothing: a twin looks at it."""

from __future__ import annotations

import math
import statistics
from collections import deque

from actors.steps.consensus.evidence import SignedAnswer

KEPT, FEWEST = 32, 6
"""Values that are remembered, of all senders together, and how many it takes to judge."""
FACTOR = 3.0
"""A size is unusual this far outside those that are remembered."""
DEVIATIONS = 4.0
"""A loss is unusual this many standard deviations above their mean."""
TURN, TURN_FACTOR = 0.5, 1.5
"""The mean of an activation is unusual if it has turned this far, and this many times as far as the remembered ones."""
KEPT_DIGESTS = 256


class Sizes:
    """Of the activations that arrive, or of the gradients."""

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
    """Of the activations' means. Tokens of all microbatches have much in common, which noise and flipped ones lack."""

    def is_unusual(self, value: float) -> bool:
        """Whether a value is a reason for a check."""
        return value > max(TURN, TURN_FACTOR * max(self._usual, default=0.0))


class Repeats:
    """The hashes of the last answers: one that comes again for other inputs may be replayed."""

    def __init__(self) -> None:
        self._inputs: dict[bytes, tuple[bytes, ...]] = {}

    def is_repeat(self, answer: SignedAnswer | None) -> bool:
        """Remember an answer; return whether its result has come before."""
        if answer is None:
            return False
        before = self._inputs.pop(answer.output, None)
        about = self._inputs[answer.output] = (*answer.inputs, f"{answer.step_id}/{answer.index}".encode())
        if len(self._inputs) > KEPT_DIGESTS:
            del self._inputs[next(iter(self._inputs))]
        return before not in (None, about)


class Losses(Sizes):
    """Of the microbatches that pass."""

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
