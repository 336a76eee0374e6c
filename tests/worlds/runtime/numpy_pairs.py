"""What a preference tuning adds to a stage of the NumPy model. `StagePairs` does the same for the real engine."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from actors.interface.spec import ParticipantSpec
from actors.shards.engine_interface import Arrays, Key
from sharding.plan.pairs import NO_TALLY, PairPlan, PairTally, PassId
from tests.worlds.runtime.numpy_model import Array, Values, forward, preference_loss, sequence_scores


class NumpyPairs:
    """Implements `PairEngine`. The held-out pairs have to fill the microbatches of a validation."""

    def __init__(self, spec: ParticipantSpec, weights: Callable[[], Values], count: Callable[[Key], None]) -> None:
        self._stage = spec.stage
        self._train = spec.train
        self._weights = weights
        self.count = count
        self._plan = PairPlan(self._train, spec.codec_steps)
        self.leads = np.zeros(self._train.pairs + self._train.held_out_pairs, np.float32)
        """By how much the reference prefers the chosen answer of each pair. It is part of the last stage's state."""
        self.tally = NO_TALLY
        self.clear()

    def loss(self, id: PassId, values: Values, h_BTD: Array, labels_BT: Array) -> tuple[float, Array, Array]:
        """Return the loss of a microbatch, and its gradients for the head and for the head's input."""
        scores_B = sequence_scores(values, h_BTD, labels_BT)
        margins = self._train.dpo_beta * (scores_B[0::2] - scores_B[1::2] - self.leads[self._plan.pairs_of(id)])
        self.tally = PairTally(len(margins), int((margins > 0).sum()), float(margins.sum()))
        return preference_loss(values, h_BTD, labels_BT, margins, self._train.dpo_beta)

    def evaluate(self, key: Key, x: Arrays, labels_BT: Array) -> float:
        """Return the loss of a validation microbatch."""
        return self.loss(PassId(*key, trains=False), *self._before_head(x), labels_BT)[0]

    def score(self, key: Key, x: Arrays, labels_BT: Array) -> Arrays:
        """Count a microbatch on the last stage, and return the scores of its sequences."""
        scores_B = sequence_scores(*self._before_head(x), labels_BT)
        self._scored[key[1]] = scores_B[0::2] - scores_B[1::2]
        self.count(key)
        return (scores_B,)

    def _before_head(self, x: Arrays) -> tuple[Values, Array]:
        values = self._weights()
        return values, forward(values, self._stage, x[0]).hidden[-1]

    def export_scores(self, out: Array | None = None) -> Array:
        """Return a copy of the leads of the step, with zeros for the pairs that other replicas have scored."""
        return np.multiply(self._scored.ravel(), np.float32(1), out=out)

    def apply(self, total: Array, step: int) -> None:
        """Store the sum of all replicas' leads of a step."""
        place = self.leads[self._plan.first_scored(step) :][: len(total)]
        place[:] = total[: len(place)]

    def clear(self) -> None:
        """Forget the leads of the step."""
        self._scored = np.zeros((self._train.num_microbatches, self._train.microbatch_size // 2), np.float32)
