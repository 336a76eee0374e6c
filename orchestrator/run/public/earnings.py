"""What the machines of a door have earned in the run's rounds, as against what they have claimed. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from statistics import median_high

from orchestrator.run.public.door import Entry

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
    rates: defaultdict[int, list[float]] = defaultdict(list)
    for entry in entries:
        if work.get(entry.seat) and entry.claimed_speed:
            rates[stages[entry.seat]].append(work[entry.seat] / entry.claimed_speed)
    all_rates = [rate for found in rates.values() for rate in found]
    for entry in entries:
        entry.rounds += 1
        if not work.get(entry.seat):  # a lost round may be the run's fault, so only several in a row count
            entry.idle_rounds += 1
            continue
        entry.idle_rounds = 0
        entry.credited_at = now
        if not entry.claimed_speed:
            continue
        peers = rates[stages[entry.seat]]
        speed = work[entry.seat] / median_high(peers if len(peers) >= FEWEST_PEERS else all_rates)
        entry.earned_speed = FADE * (entry.earned_speed or speed) + (1 - FADE) * speed
