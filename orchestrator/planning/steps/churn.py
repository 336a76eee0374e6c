"""What it costs an open run that contributors leave without notice, and have faults.

The constants are fitted to the real protocol in virtual time (`scripts/bench open --only rough`).
"""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt

FAULTS_PER_S = 1 / 86_400
"""How often a contributor that stays loses the work of a round: it sleeps, restarts or computes a NaN."""
DROPPED_PER_LOSS = 1.2
"""The share of dropped tokens, over that of the contributors that are lost in a round. Each also takes the microbatches
with it that are under way through other stages."""
DISRUPTION_S = 1400.0
"""Besides a round in which its place is empty, each loss costs as much as this many seconds of one contributor's work:
deadlines pass, and a newcomer fetches the state."""


def loss_rate(stay_s: float) -> float:
    """Return how often in a second a contributor with this median stay is lost for a round."""
    return math.log(2) / stay_s + FAULTS_PER_S


def goodput[Seconds: (float, npt.NDArray[np.float64])](round_s: Seconds, rate: float) -> Seconds:
    """Return the counted tokens per second, over those of a run in which nobody is lost.

    Args:
        round_s: the duration of an undisturbed round.
        rate: the mean `loss_rate` of the open stages' replicas.
    """
    # A round in which many are lost ends early, so some work always counts.
    counted: Seconds = 1 / (1 + DROPPED_PER_LOSS * rate * round_s)
    return counted / (1 + rate * (round_s + DISRUPTION_S))
