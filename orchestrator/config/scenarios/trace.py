"""Traces of real machines that come and go, replayed as a churn schedule.

A trace has lines `milliseconds,add|remove,node`, the format of the spot instance traces of the Bamboo project
(Thorpe et al. 2023).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from sharding.pretrained.wrong_files import WrongFileError, read_small_file

MAX_BYTES = 16 << 20


@dataclass(frozen=True)
class TraceLine:
    """One line of a trace."""

    second: float
    add: bool
    """Whether the machine appears; otherwise it disappears."""
    node: str


def read_trace(path: Path) -> list[TraceLine]:
    """Return the lines of a trace in order of time. Raises ValueError with the file and the line."""
    try:
        rows = read_small_file(path, MAX_BYTES).decode("utf-8-sig").splitlines()
    except WrongFileError as error:
        raise ValueError(f"The trace {path} {error}.") from None
    except (OSError, UnicodeDecodeError) as error:
        raise ValueError(f"The trace {path} cannot be read: {error}") from None
    lines: list[TraceLine] = []
    present: set[str] = set()
    for number, row in enumerate(rows, 1):
        if not row.strip():
            continue
        try:
            line = _parse(row)
        except ValueError:
            raise ValueError(f"{path}, line {number}: {row!r} is not `milliseconds,add|remove,node`.") from None
        if line.add == (line.node in present):
            problem = "is already present" if line.add else "is not present"
            raise ValueError(f"{path}, line {number}: {line.node} {problem}.")
        present ^= {line.node}  # add or remove it
        lines.append(line)
    return sorted(lines, key=lambda line: line.second)


def _parse(row: str) -> TraceLine:
    milliseconds, action, node = (part.strip() for part in row.split(","))
    second = float(milliseconds) / 1000
    if action not in ("add", "remove") or not 0 <= second < math.inf:
        raise ValueError
    return TraceLine(second, action == "add", node)


def churn_from_trace(lines: Sequence[TraceLine], participants: Sequence[str], speed: float = 1.0) -> list[str]:
    """Return a trace as the sentences of a churn schedule.

    Machines that appear in the first second of the trace stand for the run's first participants, as many as there are.
    All other machines join as newcomers.

    Args:
        lines: the trace.
        participants: names of the participants that the run begins with.
        speed: how many times faster than the trace.
    """
    if not lines:
        return []
    begin = lines[0].second
    newcomers = 0
    free = list(participants)
    schedule = list[str]()
    names: dict[str, str] = {}
    for line in lines:
        when = f"at second {(line.second - begin) / speed:.1f}"
        if line.add and line.second - begin < 1.0 and free:
            names[line.node] = free.pop(0)
        elif line.add:
            newcomers += 1
            names[line.node] = f"newcomer-{newcomers}"
            schedule.append(f"join {when}")
        else:
            schedule.append(f"remove {names[line.node]} {when}")
    return schedule
