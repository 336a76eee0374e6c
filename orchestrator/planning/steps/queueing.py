"""The pace of a pipeline that keeps a fixed number of microbatches in flight.

By Little's law, its rate is those microbatches over the time of a trip. A trip grows with the rate, because a
microbatch waits at every card and link. Each of these is taken for an M/D/1 queue: routes mix, so work arrives at
random, and every pass and message takes a fixed time. No constant here is fitted.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]

BISECTIONS = 14


def microbatch_interval_s(demands_s: Floats, unqueued_trip_s: Floats, in_flight: Floats) -> Floats:
    """Return the seconds from one microbatch to the next, for each of some cases.

    Args:
        demands_s: the time for which the mean microbatch occupies each card and link, with the shape [cases, those].
        unqueued_trip_s: a microbatch's time from the first stage to the last one and back, if it never waits.
        in_flight: the microbatches in the pipeline.
    """
    others_s = demands_s * ((in_flight - 1) / in_flight)[:, None]  # no microbatch waits for itself
    too_short_s = np.maximum(demands_s.max(1), unqueued_trip_s / in_flight)
    enough_s: Floats = too_short_s + demands_s.sum(1) / in_flight + unqueued_trip_s / in_flight
    for _ in range(BISECTIONS):
        interval_s = (too_short_s + enough_s) / 2
        busy = others_s / interval_s[:, None]
        waiting_s = (demands_s * busy / (1 - busy)).sum(1) / 2  # Pollaczek and Khinchine's formula
        is_enough = interval_s * in_flight >= unqueued_trip_s + waiting_s
        enough_s = np.where(is_enough, interval_s, enough_s)
        too_short_s = np.where(is_enough, too_short_s, interval_s)
    return enough_s
