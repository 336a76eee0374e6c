"""Converts between steps and samples for a run that may resume, with the same data or with other data."""

from __future__ import annotations

import math
from dataclasses import dataclass

from sharding.train_config import TrainConfig


@dataclass(frozen=True)
class Progress:
    """Where a run begins."""

    updates: int = 0
    """The number of updates before the run's checkpoint. `train.steps` includes them."""
    samples: int = 0
    """The number of samples of the run's present data that lie behind it. With new data there are none."""

    def samples_after(self, train: TrainConfig) -> int:
        """Return how many samples of the present data lie behind the run at its end."""
        return self.samples + max(0, train.steps - self.updates) * train.num_microbatches * train.microbatch_size

    def steps_for(self, samples: float, train: TrainConfig) -> int:
        """Return the fewest `train.steps` after which that number is reached."""
        batch = train.num_microbatches * train.microbatch_size
        return self.updates + math.ceil(round((samples - self.samples) / batch, 9))
