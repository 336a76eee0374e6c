"""Chooses the stretch of a spot trace that the benchmark replays. The choice depends on the trace alone.

The traces have dozens of nodes. A run holds up to five of them: it loses each when the trace removes it, and takes
the trace's next arrivals while it has fewer than five. So lifetimes and groups are those of real nodes.

    python -m benchmarks.nodes.stretch TRACE > stretch.csv
"""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path

from benchmarks.nodes.workload import GROUP_NODES, MIN_NODES
from orchestrator.config.scenarios.trace import TraceLine, read_trace

STORED = Path(__file__).parents[1] / "data" / "traces"
EVENTS = 16
"""Each arrival or removal of one node counts."""
REPLAY_S = 480.0
MARGIN_S = REPLAY_S / EVENTS
"""The replay's time before the first event, and after the last one."""
SPEED = 7.5
"""The stretch is chosen that comes nearest to this: an hour in eight minutes."""
DRAWS = 200
"""The choices of five nodes that are tried at each moment of a trace."""
AT_ONCE_S = 10.0
"""Lines of a trace that follow a first one within this time happen together with it."""


@dataclass(frozen=True)
class Stretch:
    """The nodes that a run has at first, and what happens to it. Times are those of the trace."""

    first_nodes: tuple[str, ...]
    lines: tuple[TraceLine, ...]

    @property
    def seconds(self) -> float:
        """From the first event to the last."""
        return self.lines[-1].second - self.lines[0].second

    @property
    def lost_majorities(self) -> int:
        """How often more than half of the nodes are removed at once."""
        nodes = len(self.first_nodes)
        count = 0
        for (_, add), group in groupby(self.lines, key=lambda line: (line.second, line.add)):
            size = len(list(group))
            if not add and 2 * size > nodes:
                count += 1
            nodes += size if add else -size
        return count

    def schedule(self, replay_s: float = REPLAY_S) -> list[tuple[float, list[TraceLine]]]:
        """Return the seconds of a replay at which something happens, each with its lines."""
        scale = (REPLAY_S - 2 * MARGIN_S) / self.seconds
        return [
            ((MARGIN_S + (second - self.lines[0].second) * scale) * replay_s / REPLAY_S, list(group))
            for second, group in groupby(self.lines, key=lambda line: line.second)
        ]

    def as_trace(self) -> str:
        """Return a trace whose only stretch is this one. It keeps the times and names of the original."""
        lines = [*(TraceLine(0.0, True, node) for node in self.first_nodes), *self.lines]
        return "".join(f"{line.second * 1000:.0f},{'add' if line.add else 'remove'},{line.node}\n" for line in lines)


def _moments(lines: Sequence[TraceLine]) -> list[list[TraceLine]]:
    """Return the lines in groups that happen at once, with removals before arrivals."""
    moments: list[list[TraceLine]] = []
    for line in lines:
        if moments and line.second - moments[-1][0].second <= AT_ONCE_S:
            moments[-1].append(replace(line, second=moments[-1][0].second))
        else:
            moments.append([line])
    for moment in moments:
        # A node that comes and goes within one moment is of no use to anybody.
        for line in [line for line in moment if line.add]:
            if (removal := replace(line, add=False)) in moment[moment.index(line) :]:
                del moment[moment.index(removal, moment.index(line))]
                moment.remove(line)
    return [sorted(moment, key=lambda line: line.add) for moment in moments]


def _follow(first_nodes: Sequence[str], moments: Sequence[list[TraceLine]]) -> Stretch | None:
    """Return what happens to a run with these nodes; None if too few are left, or if no moment ends its 16 events."""
    held = set(first_nodes)
    lines: list[TraceLine] = []
    for moment in moments:
        for line in moment:
            is_ours = len(held) < GROUP_NODES if line.add else line.node in held
            if is_ours:
                held ^= {line.node}
                lines.append(line)
            if len(held) < MIN_NODES:
                return None
        if len(lines) >= EVENTS:
            break
    return Stretch(tuple(first_nodes), tuple(lines)) if len(lines) == EVENTS else None


def _stretches(lines: Sequence[TraceLine]) -> Iterator[Stretch]:
    """Yield those that begin at any moment, with five drawn nodes; with all, if there are no more."""
    draws = random.Random(0)
    moments = _moments(lines)
    present: list[str] = []
    for index, moment in enumerate(moments):
        for line in moment:
            if line.add:
                present.append(line.node)
            else:
                present.remove(line.node)
        if len(present) < MIN_NODES:
            continue
        later = moments[index + 1 :]
        for _ in range(DRAWS if len(present) > GROUP_NODES else 1):
            chosen = draws.sample(present, min(GROUP_NODES, len(present)))
            if stretch := _follow(sorted(chosen, key=present.index), later):
                yield stretch


def choose_stretch(lines: Sequence[TraceLine]) -> Stretch:
    """Return the stretch whose length is nearest to an hour, among those with a lost majority if there are any.

    Of equals it is the first. Raises ValueError if the trace has none.
    """
    wanted_s = SPEED * (REPLAY_S - 2 * MARGIN_S)
    stretches = list(_stretches(lines))
    if not stretches:
        raise ValueError(f"The trace has no stretch of {EVENTS} events on {MIN_NODES} to {GROUP_NODES} nodes.")
    return min(stretches, key=lambda stretch: (not stretch.lost_majorities, abs(stretch.seconds - wanted_s)))


def read_stretch(path: Path) -> Stretch:
    """Return the stretch of a trace file. Raises SystemExit with the reason."""
    try:
        stretch = choose_stretch(read_trace(path))
    except ValueError as error:
        raise SystemExit(f"Cannot replay {path}. {error}") from None
    if not stretch.lost_majorities:
        sys.stderr.write(f"No stretch of {path} has a lost majority, so its replay has none.\n")
    return stretch


if __name__ == "__main__":
    sys.stdout.write(read_stretch(Path(sys.argv[1])).as_trace())
