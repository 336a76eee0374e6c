"""Which pairs of answers each microbatch of a preference-tuning run has. Pure functions without torch.

Rows 2i and 2i + 1 of a microbatch are the chosen and the rejected answer of one pair. The pairs of a run are numbered,
first those to train on and then the held-out ones. The member with the data and the last stage both compute these
numbers, so the last stage finds a pair's reference score although only tokens travel.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from sharding.plan.codec_steps import CodecSteps
from sharding.train_config import TrainConfig

REFERENCE_LOSS = math.log(2)
"""The loss of the reference itself, whose margins are all zero."""
NO_PAIR = -1
"""The value that fills a microbatch after the last pair. It counts in no loss."""


@dataclass(frozen=True)
class PassId:
    """Names the microbatch of a pass."""

    step: int
    index: int
    trains: bool = True
    """Whether the pass trains; False for a microbatch of a validation."""


@dataclass(frozen=True)
class PairTally:
    """Sums over pairs. A margin is the reward of the chosen answer less that of the rejected one."""

    pairs: int = 0
    correct: int = 0
    """The pairs whose margin is positive."""
    margins: float = 0.0

    def __add__(self, other: PairTally) -> PairTally:
        return PairTally(self.pairs + other.pairs, self.correct + other.correct, self.margins + other.margins)

    def is_plausible(self, most: int) -> bool:
        """Whether this can be a tally of at most this many pairs."""
        return 0 <= self.correct <= self.pairs <= most

    def figures(self) -> dict[str, float]:
        """Return the mean margin and the accuracy, or nothing without pairs."""
        return {"margin": self.margins / self.pairs, "accuracy": self.correct / self.pairs} if self.pairs > 0 else {}


NO_TALLY = PairTally()


def trained_pair(train: TrainConfig, position: int) -> int:
    """Return the pair at a position of the training. Each epoch has every pair once, in an order of its own."""
    epoch, place = divmod(position, train.pairs)
    return int(_order(train.pairs, train.seed, epoch)[place])


def held_out_pair(train: TrainConfig, position: int) -> int:
    """Return the pair at a position of a validation."""
    return train.pairs + position if position < train.held_out_pairs else NO_PAIR


def scored_pair(train: TrainConfig, position: int) -> int:
    """Return the pair at a position of the steps that compute the reference's scores."""
    return position if position < train.pairs + train.held_out_pairs else NO_PAIR


@lru_cache(maxsize=4)
def _order(count: int, seed: int, epoch: int) -> npt.NDArray[np.intp]:
    """Return the shuffled order of an epoch's pairs.

    It sorts by a hash, because NumPy's generators do not promise the same order in every version.
    """
    keys = np.frombuffer(hashlib.shake_128(f"pairs {seed} {epoch}".encode()).digest(8 * count), "<u8")
    return np.argsort(keys, kind="stable")


@dataclass(frozen=True)
class PairPlan:
    """The pairs of every microbatch of one run."""

    train: TrainConfig
    steps: CodecSteps
    first_step: int = 0
    first_sample: int = 0
    """The number of sequences that were trained before `first_step`, if the run has resumed."""

    def pairs_of(self, id: PassId) -> list[int]:
        """Return the number of each pair of a microbatch."""
        train = self.train
        steps = self.steps
        size = self.train.microbatch_size // 2
        if not id.trains:
            return [held_out_pair(train, id.index % train.validation_microbatches * size + row) for row in range(size)]
        if steps.scores(id.step):
            return [scored_pair(train, self.first_scored(id.step) + id.index * size + row) for row in range(size)]
        updates = steps.batch_of(id.step) - steps.updates_before(self.first_step)
        first = self.first_sample // 2 + updates * train.pairs_per_step + id.index * size
        return [trained_pair(train, first + row) for row in range(size)]

    def first_scored(self, step: int) -> int:
        """Return the first pair of a step that computes scores."""
        return (step - self.steps.scoring[-1].start) * self.train.pairs_per_step

    def scale(self, id: PassId) -> float:
        """Return the factor with which the mean over all microbatches is that over the pairs that exist."""
        places = self.train.validation_microbatches * self.train.microbatch_size // 2
        return 1.0 if id.trains else places / max(1, min(places, self.train.held_out_pairs))
