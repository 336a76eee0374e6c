"""The ledger of a training that labs have continued with other cuts. Each cut has been a run with its own decisions.

The report's `decisions.jsonl` has the newest run, and `cuts/t<first timeline>/decisions.jsonl` each earlier one. The
settings that a run's members have signed name the checkpoint that it continues, which links it to the run before.

A driver that restarts its run on other nodes leaves such a chain, too.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from pathlib import Path

from orchestrator.migrations.stored_settings import as_hashed
from orchestrator.telemetry.records.eras import first_era
from orchestrator.telemetry.records.genesis import Genesis, fingerprint

CUTS = "cuts"
_OF_ONE_CUT = ("layout", "checkpoint", "serve")
"""The sections that a switch changes. Only the first cut can answer with an earlier version."""


def first_timeline(genesis: Genesis) -> int:
    """Return the timeline with which a run has begun."""
    return int(genesis.settings["checkpoint"].get("first_timeline", 0))


def first_commit(genesis: Genesis) -> int:
    """Return the commit with which a run has begun."""
    return int(genesis.settings["checkpoint"].get("resume_commit") or 0)


def resumed_timeline(genesis: Genesis) -> int:
    """Return the timeline of the checkpoint with which a run has begun."""
    return int(genesis.settings["checkpoint"].get("resume_timeline") or 0)


def begins_training(genesis: Genesis) -> bool:
    """Whether a run has the first step of its training. That of a club's later version begins its schedule."""
    return bool(first_commit(genesis) == genesis.settings["optimizer"].get("schedule_start", 0))


def is_same_training(one: Genesis, other: Genesis) -> bool:
    """Whether two runs differ at most in their cut and in the checkpoint with which they begin.

    `other` may also be of a former host, whom the members of `one` have named.
    """
    if not _timelines_of(other.authority, one):
        return False
    if _trains(one) != _trains(other):
        return False
    first, second = ({k: v for k, v in as_hashed(x.settings).items() if k not in _OF_ONE_CUT} for x in (one, other))
    return (one.run_id, first) == (other.run_id, second)


def _trains(genesis: Genesis) -> bool:
    return not genesis.all_settings["serve"]["only"]


def _timelines_of(authority: str, genesis: Genesis) -> float:
    """Return how many timelines of a run's training an owner may have begun. A former host's have an end."""
    if authority == genesis.authority:
        return math.inf
    former = (str(one).partition(":") for one in genesis.settings["checkpoint"].get("earlier_owners", ()))
    return max((int(end) for owner, _, end in former if end.isdecimal() and owner == fingerprint(authority)), default=0)


def cut_folder(report: Path, genesis: Genesis) -> Path:
    """Return the folder for the ledger of an earlier run of a report."""
    return report / CUTS / f"t{first_timeline(genesis):04d}"


def earlier_runs(genesis: Genesis, known: Iterable[Genesis]) -> Iterator[tuple[Genesis, int]]:
    """Yield the known runs that lead to one, the newest first, each with the commit up to which its steps count."""
    same = [other for other in known if is_same_training(genesis, other)]
    for earlier in sorted(same, key=first_timeline, reverse=True):
        end = _timelines_of(earlier.authority, genesis)
        if first_era(genesis.settings) and first_timeline(earlier) <= resumed_timeline(genesis) < end:
            yield earlier, first_commit(genesis)
            genesis = earlier
