"""Whether both sides of each boundary have the same sums for their codec. Pure functions.

A codec whose two sides learn from different sums decodes wrongly from then on. In a flowing round they differ if one
side has dropped what the other has counted, or if a stranger has changed them. So founders compare random projections.
Where they differ, the receiving side takes over the sums of the sending one: see `codec_sums.py`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from actors.steps.core.arrays import Float32
from sharding.codecs.gradient_layout import GradientLayout

PROJECTIONS = 8
TOLERANCE = 1e-5
"""Stages add the same terms in another order. One microbatch of 4,000 changes the sums by 25 times as much."""
PLAUSIBLE = 8.0
"""The sending side's sums may be this many times as large as those of the receiving side, which has lost members."""

Sketch = tuple[float, ...]


def sketches_of(average: Float32, layouts: Sequence[GradientLayout], stage: int, seed: int) -> tuple[Sketch, ...]:
    """Return the sketches of the sums for the boundaries before and after a stage; none if it has no sums."""
    if not layouts or not layouts[stage].sums or layouts[stage].length != len(average):
        return ()
    return tuple(_sketch(average[span], seed) for span in sum_spans(layouts, stage))


def sum_spans(layouts: Sequence[GradientLayout], stage: int) -> tuple[slice, slice]:
    """Return where a stage's vector has the sums for the boundary before it, and for that after it."""
    before = 0
    for layout in layouts[:stage]:
        before = layout.sums - before
    first = layouts[stage].parameters
    return slice(first, first + before), slice(first + before, layouts[stage].length)


def _sketch(sums: Float32, seed: int) -> Sketch:
    if not sums.any():  # as in most rounds
        return ()
    signs = np.random.default_rng(seed).integers(0, 1 << PROJECTIONS, len(sums), np.uint8)
    by_signs = np.bincount(signs, sums, 1 << PROJECTIONS)
    patterns = np.arange(1 << PROJECTIONS)
    return tuple(float(np.sum(by_signs * (1 - 2 * (patterns >> bit & 1)))) for bit in range(PROJECTIONS))


def differing_sides(stages: Sequence[Sequence[Sketch]]) -> dict[int, tuple[Sketch, Sketch]]:
    """Return stage -> the sketches of the sending and the receiving side of the boundary before it, if they differ."""
    found = {}
    for stage, (earlier, later) in enumerate(pairwise(stages), 1):
        sent = earlier[-1] if earlier else ()
        received = later[0] if later else ()
        if len(sent) != len(received) or not math.dist(sent, received) <= TOLERANCE * math.hypot(*sent):
            found[stage] = (sent, received)
    return found


def is_plausible(sent: Sketch, received: Sketch) -> bool:
    """Whether lost work can explain the difference between two sides. A side without sums contradicts nothing."""
    return not received or math.hypot(*sent) <= PLAUSIBLE * math.hypot(*received)


def boundaries_agree(stages: Sequence[Sequence[Sketch]]) -> bool:
    """Whether the codecs may learn, by the sketches of each stage."""
    return not differing_sides(stages)
