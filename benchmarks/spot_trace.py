"""Makes traces in which half of the machines go at once, for `scripts/bench elastic --trace FILE`.

python -m benchmarks.spot_trace [--seed N] [--hours H] [--losses N] [--nasty] > trace.csv
"""

from __future__ import annotations

import argparse
import random
import sys

from orchestrator.config.scenarios.trace import TraceLine
from tests.worlds.elastic.trace_replay import TraceSetting, trace_world

MACHINES = 26


def mass_losses(seed: int = 1, hours: float = 24.0, losses: int = 6, *, nasty: bool = False) -> list[TraceLine]:
    """Return a trace of 26 machines. Half of them go at each loss, and their names return three to ten minutes later.

    The first loss takes all that a replay with the default seed gives the first stage. In a `nasty` trace, up to
    three more losses follow each within minutes, until as few as two machines are left.
    """
    rng = random.Random(seed)
    names = [f"node{number}" for number in range(MACHINES)]
    lines = [TraceLine(0.0, True, name) for name in names]
    stages = {name: one.stage for name, one in zip(names, trace_world(TraceSetting(), MACHINES).members, strict=True)}
    back_at = dict.fromkeys(names, 0.0)
    for loss in range(losses):
        at = 60.0 * round((loss + rng.uniform(0.4, 0.6)) * 60 * hours / losses)
        for wave in range(rng.randint(2, 4) if nasty else 1):
            here = [name for name in names if back_at[name] < at]
            rng.shuffle(here)
            if not loss and not wave:
                here.sort(key=lambda name: stages[name] != 0)
            share = rng.choice([0.5, 0.5, 0.7, 0.9]) if nasty else 0.5
            for name in here[: max(0, min(round(share * len(here)), len(here) - 2))]:
                back_at[name] = at + 60.0 * rng.randint(3, 10)
                lines += [TraceLine(at, False, name), TraceLine(back_at[name], True, name)]
            at += rng.choice([30.0, 60.0, 120.0, 122.0, 124.0, 135.0, 180.0, 240.0])
    lines.append(TraceLine(max(3600 * hours, *back_at.values()), True, "last"))
    return sorted(lines, key=lambda line: line.second)


def main() -> None:
    """Print a trace."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--hours", type=float, default=24.0)
    parser.add_argument("--losses", type=int, default=6)
    parser.add_argument("--nasty", action="store_true", help="further losses during each recovery")
    given = parser.parse_args()
    for line in mass_losses(given.seed, given.hours, given.losses, nasty=given.nasty):
        sys.stdout.write(f"{line.second * 1000:.0f},{'add' if line.add else 'remove'},{line.node}\n")


if __name__ == "__main__":
    main()
