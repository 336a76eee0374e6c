"""Replicas over home links: what averaging costs, in time and in bytes.

A run with the settings for homes has a round of one step, which collects the codec's sums, and then a long round, which
does not. Its figures are those of a long run: full rounds, of which as many as the schedule says also have the time and
the bytes of the sums. The short rounds of a run's start are not in them.

In real time, the long round has only some of its steps. The pipeline is empty after each, and the size of an average
does not depend on their number, so a full round follows from their mean.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import cache
from statistics import fmean

from benchmarks.wan.virtual_runs import VirtualRuns
from benchmarks.wan.wan_run import COMMON, DENSE, LINK_MBPS, SHAPED, Round, home_averaging
from orchestrator.config.loading import load
from sharding.codecs.learning_steps import rounds_between_sums

EXACT = ["averaging.interval=1", "averaging.bits=32"]
REAL_STEPS = 8
"""Of the long round in real time."""
FULL_AT_ONCE = "averaging.growth=1000"


class ReplicaRuns:
    """Makes each run when it is first needed.

    Args:
        make: returns the rounds of a run with some settings.
        settings: of all runs, in addition to `COMMON` and those for homes.
        most_steps: of the long round; 0 for all.
    """

    def __init__(
        self, make: Callable[[Sequence[str]], list[Round]], settings: Sequence[str], most_steps: int = 0
    ) -> None:
        self._make = make
        self._settings = [*COMMON, *home_averaging(), *settings]
        self._most_steps = most_steps
        self._rounds = cache(self._run)

    def _run(self, name: str, *settings: str) -> list[Round]:
        rounds = self._make([*self._settings, *settings])
        for one in rounds:
            sent = f"{one.averaging_bytes / 1e6:.1f} MB in {one.averaging_s:.1f} s"
            sys.stderr.write(f"{name}: {one.steps} steps in {one.seconds:.1f} s, averaging {sent}\n")
        return rounds

    def efficiency(self, replicas: int) -> float:
        """Return the speed over home links, over that of the same participants on unlimited links without a codec."""
        return self._step(replicas, shaped=False)[0] / self._step(replicas, shaped=True)[0]

    def exact_efficiency(self) -> float:
        """Return the same for two replicas that average in fp32 in every step."""
        unlimited = self._rounds("unlimited, exact", *EXACT, *DENSE, "layout.replicas=2", "train.steps=4")
        shaped = self._rounds("home links, exact", *EXACT, *SHAPED, "layout.replicas=2", "train.steps=3")
        return fmean(one.seconds for one in unlimited[1:]) / fmean(one.seconds for one in shaped[1:])

    def bytes_ratio(self) -> float:
        """Return the bytes that two replicas average in fp32 in every step, over those with the settings for homes."""
        # The first step's record lacks what was still queued when a replica reported.
        _, exact = self._rounds("unlimited, exact, with the codec", *EXACT, "layout.replicas=2", "train.steps=2")
        return exact.averaging_bytes / self._step(2, shaped=True)[1]

    def _step(self, replicas: int, *, shaped: bool) -> tuple[float, float]:
        """Return the seconds and the averaged bytes of a step in a long run."""
        averaging = load(None, self._settings).averaging
        name = f"{'home links' if shaped else 'unlimited'}, {replicas} replicas"
        steps = min(averaging.interval, self._most_steps or averaging.interval)
        sizes = (f"layout.replicas={replicas}", f"train.steps={1 + steps}", FULL_AT_ONCE)
        with_sums, full = self._rounds(name, *(SHAPED if shaped else DENSE), *sizes)
        share = 1 / rounds_between_sums(averaging) if shaped else 0.0
        averaging_s = full.averaging_s + share * max(0.0, with_sums.averaging_s - full.averaging_s)
        nbytes = full.averaging_bytes + share * max(0, with_sums.averaging_bytes - full.averaging_bytes)
        work_s = (full.seconds - full.averaging_s) / full.steps
        return work_s + averaging_s / averaging.interval, nbytes / averaging.interval


def slow_uplink_gain(settings: Sequence[str]) -> float:
    """Return how many times faster four replicas average once it is known that one has a quarter of the others' uplink.

    In virtual time. Shares are equal in the first step, which measures the uplinks.
    """
    slow = f"emulate.overrides=[{{who: stage-0/0, up_mbps: {LINK_MBPS}}}]"
    links = [f"emulate.up_mbps={4 * LINK_MBPS}", "emulate.delay_ms=25", slow, "codec.name=quantized"]
    run = ["layout.replicas=4", "layout.stages=2", "averaging.interval=1", "train.steps=2", "train.num_microbatches=4"]
    equal, unequal = VirtualRuns().rounds([*COMMON, *home_averaging(), *links, *run, *settings])
    return equal.averaging_s / unequal.averaging_s
