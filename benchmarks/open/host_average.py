"""One member's side of an average, without a network. As a script, it prints the host's seconds for each parameter.

It uses only names that version 0.9.0 has, so it also runs with that release's folder as PYTHONPATH.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable

import numpy as np

from actors.rounding.rounded_format import RoundedFormat
from actors.steps.averaging.messages import AllReducePhase
from actors.steps.open_run.flowing.clipping import ClippedAllReduce, CountedParts
from actors.steps.shared.arrays import Chunk, Float32
from sharding.codecs.gradient_layout import GradientLayout
from sharding.zero.heap import keep_heap

LAYOUT = GradientLayout(((56_000, 1024),))
"""Large enough for chunks of the real size."""
HOMES = 25


def add_up(
    format_: RoundedFormat,
    parameters: int,
    part: Float32,
    others: Callable[[int], Chunk],
    homes: int,
    *,
    is_holder: bool = False,
) -> tuple[tuple[Chunk, ...], list[Chunk]]:
    """Replace a part by the average. Return its codes, and the terms that a home keeps. `others` gives their chunks."""
    senders = [f"home{number}" for number in range(homes)]
    counts = dict.fromkeys(senders, 80) | {"holder0": 0, "holder1": 0}
    weights = (4,) * homes + (homes, homes)  # a holder adds a sixth of the chunks
    me = "holder0" if is_holder else "home0"
    counted = CountedParts(counts, 80 * homes, parameters)
    reduce = ClippedAllReduce(list(counts), me, part, in_place=True, format_=format_, weights=weights, counted=counted)
    terms: list[Chunk] = []
    if not is_holder:
        reduce.adding = lambda chunk, parts: terms.extend(values.copy() for values in parts.values())
    for chunk in range(format_.count):
        reduce.start(chunk, chunk + 1)
        code = others(chunk)
        if reduce.owner(chunk) == me:
            for sender in senders:
                reduce.receive(sender, AllReducePhase.SCATTER, chunk, code)
        else:
            reduce.receive(reduce.owner(chunk), AllReducePhase.GATHER, chunk, code)
    assert reduce.complete
    return reduce.codes, terms


def seconds(bits: int) -> dict[str, float]:
    """Return the processor time for each parameter."""
    format_ = RoundedFormat(LAYOUT, bits, HOMES + 2)
    part = np.random.default_rng(0).standard_normal(LAYOUT.length, np.float32)
    format_.encode(0, part[format_.span(0)], 0)
    times = [time.process_time()]
    codes = [format_.encode(chunk, part[format_.span(chunk)], 0) for chunk in range(format_.count)]
    times.append(time.process_time())
    for chunk, code in enumerate(codes):
        format_.values(chunk, code)
    times.append(time.process_time())
    add_up(format_, LAYOUT.parameters, part, codes.__getitem__, HOMES)
    times.append(time.process_time())
    return dict(zip(("encode", "decode", "average"), np.diff(times) / LAYOUT.length, strict=True))


if __name__ == "__main__":
    keep_heap()  # as a participant's control process does
    sys.stdout.write(json.dumps(seconds(int(sys.argv[1]))) + "\n")
