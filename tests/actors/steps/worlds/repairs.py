"""How often worlds repair something: a fault that a second check repairs bends no invariant, but it moves a number."""

from __future__ import annotations

import math
from collections import Counter

from tests.worlds.seeds import TOTAL

RANGES: dict[str, tuple[float, float]] = {
    "reset": (0.08, 0.30),
    "rerouted": (0.4, 1.1),
    "excluded": (0.25, 0.9),
    "averaging": (0.13, 0.45),
    "leader": (0.6, 1.6),
    "slow": (0.0, 0.18),
    "refused": (0.0, 0.05),
    "damaged": (0.0, 0.0),
    "ignored: an offer that is not needed, or does not fit": (0.01, 0.25),
    "ignored: a microbatch of an earlier plan": (0.03, 0.35),
    "ignored: a repeated activation": (0.01, 0.2),
    "ignored: a late gradient": (0.05, 0.4),
    "ignored: work from a participant without a vote": (0.01, 0.25),
}
"""How often each happens in a world of `step_seeds`, at least and at most; nothing damages data there. Measured over
three times 300 worlds, with a third to spare on both sides."""


def out_of_range(counts: Counter[str], seeds: int, ranges: dict[str, tuple[float, float]] = RANGES) -> dict[str, float]:
    """Return kinds whose rate in this many worlds is out of its range -> the rate. Few worlds scatter more: by four
    sigma."""
    wrong = {}
    for kind, (low, high) in ranges.items():
        found = counts[f"{TOTAL}{kind}"]
        # Four sigma alone would allow none at all with the usual number of worlds.
        fewest = max(low * seeds - 4 * math.sqrt(low * seeds), int(low * seeds >= 4))
        if not fewest <= found <= high * seeds + 4 * math.sqrt(high * seeds):
            wrong[kind] = found / seeds
    return wrong
