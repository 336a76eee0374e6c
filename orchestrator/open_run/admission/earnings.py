"""What the machines of a door have earned in the run's rounds, as against what they have claimed. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from statistics import median_high

from orchestrator.open_run.admission.door import Entry

FADE = 0.75
"""The weight of earlier rounds in a machine's earned speed."""
FEWEST_PEERS = 3
"""A machine is compared with those of its own stage if that has this many, and otherwise with all."""


def note_round(now: float, entries: Sequence[Entry], work: Mapping[str, int], stages: Mapping[str, int]) -> None:
    """Take the credit of a round, for the machines that were there throughout.

    Nobody computes all the time, so credit is not compared with a claim directly. It is converted into a speed at the
    rate at which a typical machine has turned its claim into credit.

    Args:
        now: the time.
        entries: those machines.
        work: name -> its credited microbatches.
        stages: name -> its stage.
    """
    credited = [entry for entry in entries if work.get(entry.seat) and entry.claimed_speed]
    by_stage: defaultdict[int, list[Entry]] = defaultdict(list)
    for entry in credited:
        by_stage[stages[entry.seat]].append(entry)
    for entry in entries:
        entry.rounds += 1
        if not work.get(entry.seat):  # a lost round may be the run's fault, so only several in a row count
            entry.idle_rounds += 1
            continue
        entry.idle_rounds = 0
        entry.credited_at = now
        if not entry.claimed_speed:
            continue
        peers = by_stage[stages[entry.seat]]
        if len(peers) < FEWEST_PEERS:
            peers = credited
        usual_rate = median_high(work[peer.seat] / peer.claimed_speed for peer in peers)
        usual_work = median_high(work[peer.seat] for peer in peers)
        entry.earned_speed = _faded(entry.earned_speed, work[entry.seat] / usual_rate)
        entry.relative_work = _faded(entry.relative_work, work[entry.seat] / usual_work)


def _faded(known: float, new: float) -> float:
    return FADE * (known or new) + (1 - FADE) * new
