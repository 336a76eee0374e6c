"""scripts/bench wan [--virtual] [--only FIGURE ...] [--set section.key=value ...]"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence

from benchmarks.wan.real_runs import RealRuns
from benchmarks.wan.replicas import REAL_STEPS, ReplicaRuns, slow_uplink_gain
from benchmarks.wan.unlike_machines import heterogeneous_efficiency
from benchmarks.wan.virtual_runs import VirtualRuns
from benchmarks.wan.wan_run import COMMON, RUNS, WanRun


class ComparedRuns:
    """Makes each run when it is first needed.

    Args:
        runs: makes them.
        settings: of all runs, in addition to `COMMON`.
    """

    def __init__(self, runs: RealRuns | VirtualRuns, settings: Sequence[str]) -> None:
        self._runs = runs
        self._settings = settings
        self._done: dict[str, WanRun] = {}
        self.replicas = ReplicaRuns(runs.rounds, settings, REAL_STEPS if isinstance(runs, RealRuns) else 0)
        self.virtual_replicas = ReplicaRuns(VirtualRuns().rounds, settings)
        """For sixteen participants, which would wait for the processors of a small machine."""

    def __getitem__(self, name: str) -> WanRun:
        """Return a run of `RUNS`."""
        if name not in self._done:
            self._done[name] = self._runs.measure([*COMMON, *self._settings, *RUNS[name]])
            sys.stderr.write(f"{name}: {self._done[name].seconds:.2f} s a step\n")
        return self._done[name]

    def ratio(self, one: str, other: str) -> float:
        """Return the duration of a step in one run over that in another."""
        return self[one].seconds / self[other].seconds

    def unlike_machines(self) -> float:
        """Return the figure of participants with unlike speeds."""
        return heterogeneous_efficiency([*COMMON, *self._settings])

    def slow_uplink(self) -> float:
        """Return the figure of unequal shares of an average."""
        return slow_uplink_gain(self._settings)


FIGURES: dict[str, Callable[[ComparedRuns], float]] = {
    "wan_efficiency_boundary": lambda runs: runs.ratio("unlimited", "transform"),
    "bytes_per_token_boundary": lambda runs: runs["transform"].bytes_per_token,
    "overlap": lambda runs: runs["transform"].overlap,
    "zero_bubble_gain": lambda runs: runs.ratio("unlimited, 1f1b", "unlimited") - 1,
    "heterogeneous_efficiency": ComparedRuns.unlike_machines,
    "dense_wan_efficiency_boundary": lambda runs: runs.ratio("unlimited", "dense"),
    "wan_efficiency": lambda runs: runs.replicas.efficiency(2),
    "wan_efficiency_4_replicas": lambda runs: runs.virtual_replicas.efficiency(4),
    "wan_efficiency_exact": lambda runs: runs.replicas.exact_efficiency(),
    "averaging_bytes_ratio": lambda runs: runs.replicas.bytes_ratio(),
    "slow_uplink_gain": ComparedRuns.slow_uplink,
}


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench wan`."""
    command.add_argument("--virtual", action="store_true", help="simulate the runs; for machines that are busy")
    command.add_argument("--only", nargs="+", choices=FIGURES, default=list(FIGURES), help="only these figures")
    command.add_argument("--set", nargs="+", default=[], metavar="section.key=value", help="settings of all runs")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    found = {}
    with VirtualRuns() if given.virtual else RealRuns() as made:
        runs = ComparedRuns(made, given.set)
        for name in given.only:
            found[name] = FIGURES[name](runs)
            sys.stderr.write(f"{name}: {found[name]:.3f}\n")
        return found | made.figures()
