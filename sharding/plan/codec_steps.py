"""Tells which steps of a run prepare the training instead of updating weights. Pure functions, without torch.

A run from a pretrained model may calibrate its codec, and a preference-tuning run then computes the reference's scores.
To *calibrate*, the stages exchange 8-bit tensors from which the codec learns. The *reference* is the model before
preference tuning, against which the loss compares each answer.

These steps come on top of `train.steps`. They change no weight, and consume no sample: later updates get the same
samples and learning rates as they would without these steps.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from enum import StrEnum


class Coding(StrEnum):
    """How the tensors of a microbatch cross the boundaries."""

    CODEC = "codec"
    """The tensors cross as the settings say."""
    CALIBRATION = "calibration"
    """The tensors cross with 8 bits, from which both sides learn."""
    DENSE = "dense"
    """The tensors cross unchanged, for comparison."""


@dataclass(frozen=True)
class CodecSteps:
    """The steps that calibrate the codec, and those that check it. A run from scratch has none.

    With `calibrating=(0, 1)` and `scoring=(range(2, 4),)`:

        step             0           1           2       3       4        5
        what it does     calibrate   calibrate   score   score   update   update
        updates_before   0           0           0       0       0        1
        batch_of         0           1                           0        1

    A *check* compares the validation loss with the codec and without it. Here it would come before step 2.
    """

    calibrating: tuple[int, ...] = ()
    """The steps that calibrate, in ascending order."""
    compared: int = 0
    """A check sends this many validation microbatches through the codec, and then the same ones dense. 0: no checks."""
    advice: str = ""
    """Settings of a more accurate codec, for a check that fails."""
    scoring: tuple[range, ...] = ()
    """The steps that compute the reference's scores, in ascending order. Only the last range's scores are in use."""

    def scores(self, step: int) -> bool:
        """Whether a step computes the reference's scores instead of training."""
        return any(step in steps for steps in self.scoring)

    def prepares(self, step: int) -> bool:
        """Whether a step calibrates or scores. Its replicas add up other values than gradients, without rounding."""
        return self.calibrates(step) or self.scores(step)

    def calibrates(self, step: int) -> bool:
        """Whether a step calibrates instead of training."""
        return step in self.calibrating

    def checks(self, step: int) -> bool:
        """Whether the loss with and without the codec is compared before a step: the first one after a calibration.

        It is the loss of the next token. Once the reference's scores are known, validations have another loss.
        """
        if self.scoring and step >= self.scoring[-1].stop:
            return False
        return bool(self.compared) and not self.calibrates(step) and (step == 0 or self.calibrates(step - 1))

    def total(self, updates: int) -> int:
        """Return the number of steps of a run with this many updates, including the preparing steps."""
        return updates + len(self.calibrating) + sum(map(len, self.scoring))

    def updates_before(self, step: int) -> int:
        """Return how many of the earlier steps have trained."""
        return step - sum(bisect_left(steps, step) for steps in (self.calibrating, *self.scoring))

    def batch_of(self, step: int) -> int:
        """Return the number of the update whose samples a step uses.

        Consecutive calibration steps borrow the samples of the next updates, one update each.
        """
        first = step
        while self.calibrates(first) and self.calibrates(first - 1):
            first -= 1
        return self.updates_before(step) + step - first

    def validates(self, step: int, every: int, *, closing: bool) -> bool:
        """Whether the run validates before a step, with `train.validate_every`."""
        return every > 0 and not self.prepares(step) and (closing or self.updates_before(step) % every == 0)

    def validations(self, step: int, every: int, count: int, *, closing: bool) -> int:
        """Return how many validation microbatches a step has, if a validation has `count`."""
        if self.checks(step):
            return 2 * self.compared  # once through the codec, and once dense
        return count if self.validates(step, every, closing=closing) else 0

    def most_validations(self, count: int) -> int:
        """Return the largest number of validation microbatches in any step, if a validation has `count`."""
        return max(count, 2 * self.compared)

    def coding(self, step: int, validation: int = -1) -> Coding:
        """Return how a step's training microbatches travel, or its validation microbatch with this index."""
        if 0 < self.compared <= validation:
            return Coding.DENSE
        return Coding.CALIBRATION if validation < 0 and self.calibrates(step) else Coding.CODEC
