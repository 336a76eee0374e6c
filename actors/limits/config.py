"""Settings with which the owner of a machine limits what a participant uses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from annotated_types import Interval, Unit


@dataclass(frozen=True)
class LimitsConfig:
    """What participants on this machine may use."""

    up_mbps: Annotated[float, Interval(ge=0, le=1_000_000), Unit("Mbit/s")] = 0.0
    """The most upload bandwidth of each participant. 0: unlimited."""
    gb_per_day: Annotated[float, Interval(ge=0, le=1_000_000), Unit("GB")] = 0.0
    """What a run's participants here may send together per day. Then they leave; one with a ticket returns the next
    day. 0: unlimited."""
    hours: str = ""
    """Local hours in which participants work, such as `22-7`. Then they leave; one with a ticket returns. Empty:
    always."""
    compute_share: Annotated[float, Interval(gt=0, le=1)] = 1.0
    """Fraction of the time in which shards compute microbatches."""
    disk_gb: Annotated[float, Interval(ge=0, le=1_000_000), Unit("GB")] = 0.0
    """What a club's checkpoints may take of this disk, unless its own stage needs more. 0: half of what would be free
    without them."""
    cards: Annotated[int, Interval(ge=0, le=1_000)] = 0
    """How many of this machine's GPUs get a seat in an open run at most. They share `up_mbps` and `gb_per_day`. 0: all
    that fit."""
    state_dir: str = ""
    """The folder for a club member's snapshots and checkpoints, on a disk that all its jobs see. Later commands
    remember it."""

    def divide_uplink(self, relay_mbps: float) -> tuple[float, float]:
        """Return Mbit/s for its own traffic (0: unlimited), and for relaying, which gets a quarter at most."""
        if not self.up_mbps:
            return 0.0, relay_mbps
        relayed = min(relay_mbps, self.up_mbps / 4)
        return self.up_mbps - relayed, relayed


def hours_of(text: str) -> tuple[int, int]:
    """Return the first hour and the hour at which work ends, both from 0 to 24. Raises ValueError."""
    begin, dash, end = text.partition("-")
    if not dash or not (begin.strip().isdecimal() and end.strip().isdecimal()):
        raise ValueError(f"{text!r} is no time of the day such as 22-7")
    hours = int(begin), int(end)
    if max(hours) > 24 or hours[0] % 24 == hours[1] % 24:
        raise ValueError(f"{text!r} is no time of the day such as 22-7")
    return hours
