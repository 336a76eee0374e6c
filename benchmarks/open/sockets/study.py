"""Compares the rounds of a small open run over real connections with those of the same run in virtual time.

    python -m benchmarks.open.sockets.study [CASE ...]

Both sides take their machines, links and seconds from one `OpenRun`. It needs root.
"""

from __future__ import annotations

import signal
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean

import yaml

from benchmarks.open.open_run import OpenRun
from benchmarks.open.sockets.paced_shards import STATE
from benchmarks.open.sockets.real_run import RealRun, run_with_sockets
from benchmarks.open.sockets.rounds import Round
from benchmarks.open.world import OpenRunWorld
from benchmarks.testbed.netlab.lab import unavailable
from sharding.plan.memory import FP32

CONFIG = Path(__file__).with_name("run.yaml")
HOMES = 4
COMPARED_ROUNDS = 3


@dataclass(frozen=True)
class Case:
    """A lab with two cards and two holders, and its homes."""

    bound: str
    """What should be busiest, as `real_loads` names it."""
    lab_down_mbps: float = 50.0
    home_up_mbps: float = 25.0
    home_tflops: float = 0.05

    def load(self) -> OpenRun:
        """Return the run. The lab's first card is in the open stage, and is slow so that the homes are needed."""
        cards = [{"name": "open", "tflops": 0.012}, {"name": "reserved", "tflops": 0.3}]
        lab = {"up_mbps": 50, "down_mbps": self.lab_down_mbps, "round_trip_ms": 50}
        home = {"name": "home", "count": HOMES, "tflops": self.home_tflops, "device": "gpu"}
        home |= {"up_mbps": self.home_up_mbps, "down_mbps": 50, "round_trip_ms": 50}
        machines = {"lab": lab | {"machines": [card | {"device": "gpu"} for card in cards]}, "contributors": [home]}
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder) / "participants.yml"
            path.write_text(yaml.safe_dump(machines))
            run = OpenRun.load(str(CONFIG), str(path))
        # Paced shards have hardly any state, and write no checkpoints, at which rounds would have to end.
        stages = [replace(sizes, state=FP32 * STATE.elements) for sizes in run.stages]
        return replace(run, stages=stages, setup=replace(run.setup, checkpoint_interval=0))


CASES = {
    "lab_downlink": Case("the lab's downlink", lab_down_mbps=10.0),
    "home_uplink": Case("a home's uplink", home_up_mbps=3.0),
    "cards": Case("a card", home_tflops=0.008),
}


def compared(rounds: Sequence[Round]) -> list[tuple[Round, Round]]:
    """Return each round that counts, after the one before it.

    The first round with all homes does not count: they join at its beginning, and nobody knows their speeds yet.
    """
    members = [sum(name.startswith("home") for name in one.microbatches) for one in rounds]
    first = members.index(HOMES) if HOMES in members else len(rounds)
    return list(pairwise(rounds[first:]))[:COMPARED_ROUNDS]


def is_enough(rounds: Sequence[Round]) -> bool:
    """Whether all rounds that count are there."""
    return len(compared(rounds)) == COMPARED_ROUNDS


def round_seconds(rounds: Sequence[Round]) -> list[float]:
    """Return the time from commit to commit of the rounds that count."""
    return [after.committed_at - before.committed_at for before, after in compared(rounds)]


def largest_error(real: Sequence[Round], virtual: Sequence[Round]) -> float:
    """Return the largest difference between the times of two rounds in the same place, as a share of the real one.

    Raises ValueError if they have not had the same number of steps.
    """
    real_steps, virtual_steps = ([one.steps for _, one in compared(rounds)] for rounds in (real, virtual))
    if real_steps != virtual_steps:
        raise ValueError(f"The real rounds have {real_steps} steps, and the virtual ones {virtual_steps}.")
    pairs = zip(round_seconds(real), round_seconds(virtual), strict=True)
    return max(abs(virtual_s / real_s - 1) for real_s, virtual_s in pairs)


def averaging_s(rounds: Sequence[Round]) -> float:
    """Return the mean time from the end of a round's work to its commit."""
    return fmean(round_seconds(rounds)) - fmean(one.work_s for _, one in compared(rounds))


def run_virtually(run: OpenRun, *, downlinks: bool = True, seed: int = 1) -> list[Round]:
    """Return the rounds in virtual time."""
    world = OpenRunWorld(run, seed, downlinks=downlinks)
    world.until(lambda: all(node.core.started for node in world.up()))
    for home in run.homes:
        world.seat(home, name=home.name)
    rounds: list[Round] = []
    while not is_enough(rounds):
        record = world.next_round()
        rounds.append(Round.of(world.rounds[-1][0], record))
    return rounds


def real_loads(real: RealRun) -> dict[str, float]:
    """Return the share of the rounds that count for which the busiest line or card of each kind was busy."""
    pairs = compared(real.rounds)
    began = pairs[0][0].committed_at
    ended = pairs[-1][1].committed_at
    lines = real.line_loads(began, ended)
    lab_up, lab_down = lines.pop("lab")
    computed_s = [sum(one.computed_s.get(name, 0.0) for _, one in pairs) for name in pairs[0][1].computed_s]
    return {
        "the lab's uplink": lab_up,
        "the lab's downlink": lab_down,
        "a home's uplink": max(up for up, _ in lines.values()),
        "a home's downlink": max(down for _, down in lines.values()),
        "a card": max(computed_s) / (ended - began),
    }


def _report(title: str, rounds: Sequence[Round]) -> None:
    for before, one in compared(rounds):
        seconds = one.committed_at - before.committed_at
        homes = sorted(name for name in one.microbatches if name.startswith("home"))
        work = " ".join(str(one.microbatches[name]) for name in homes)
        rates = " ".join(f"{one.uplinks.get(name, 0.0) / 125e3:.1f}" for name in homes)
        sys.stderr.write(
            f"  {title}: {seconds:.1f} s, of which work {one.work_s:.1f}; {one.dropped_share:.0%} dropped; "
            f"the homes count {work} microbatches, and measure {rates} Mbit/s up\n"
        )


def _case_figures(name: str) -> dict[str, float]:
    case = CASES[name]
    run = case.load()
    sys.stderr.write(f"Bound by {case.bound}:\n")
    virtual = run_virtually(run)
    control = run_virtually(run, downlinks=False)
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder:
        real = run_with_sockets(run, Path(folder), is_enough)
    for title, rounds in (("real", real.rounds), ("virtual", virtual), ("without downlinks", control)):
        _report(title, rounds)
    loads = real_loads(real)
    sys.stderr.write("  really busy: " + ", ".join(f"{what} {load:.0%}" for what, load in loads.items()) + "\n")
    return {
        f"socket_error_{name}": largest_error(real.rounds, virtual),
        f"socket_error_without_downlinks_{name}": largest_error(real.rounds, control),
        f"socket_average_ratio_{name}": averaging_s(real.rounds) / averaging_s(virtual),
        f"socket_load_{name}": loads.pop(case.bound),
        f"socket_next_load_{name}": max(loads.values()),
    }


def figures(names: Sequence[str] = tuple(CASES)) -> dict[str, float]:
    """Return the errors of whole rounds.

    Each case also has the real time of an average over the virtual one, the load of what should bound it, and the
    highest other load.
    """
    if why := unavailable():
        raise SystemExit(f"The comparison with real connections {why}.")
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that namespaces are removed then, too
    try:
        found = {figure: value for name in names for figure, value in _case_figures(name).items()}
    finally:
        signal.signal(signal.SIGTERM, before)
    return {
        "socket_error": max(found[f"socket_error_{name}"] for name in names),
        "socket_error_without_downlinks": max(found.pop(f"socket_error_without_downlinks_{name}") for name in names),
    } | found


if __name__ == "__main__":
    if unknown := set(sys.argv[1:]) - CASES.keys():
        sys.exit(f"There is no case {min(unknown)}. Use {', '.join(CASES)}.")
    sys.stdout.writelines(f"{name} {value:.3f}\n" for name, value in figures(sys.argv[1:] or tuple(CASES)).items())
