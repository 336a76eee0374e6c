"""Defines the faults that can happen in a simulated world (`world.py`), such as kills and partitions.

`ScheduledFaults` translates a user's schedule into them, and tracks which have happened. `injection.py` carries them
out.

Kinds that users can schedule have the same names there (`actors.interface.fault_schedule`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from actors.interface.fault_schedule import DRIVER, Fault, FaultKind, FaultTarget, Lie

KINDS = {
    "kill": "a process dies; the next one starts after `seconds`",
    "kill-machine": "the same, and its machine does not even refuse connections",
    "kill-midway": "the same as kill, after `value` effects of the next event that has more",
    "kill-shard": "a participant's shards die; its process builds them again",
    "lose-disk": "a process dies with its disk; the next one starts after `seconds`",
    "freeze": "a process stops for `seconds`",
    "freeze-shard": "the shards of a participant stop for `seconds`",
    "slow": "a process or its shards are slow for `seconds`; `value` says by how much",
    "partition": "nothing passes between some nodes and all others for `seconds`",
    "one-way": "the same, but they hear the others",
    "pair": "nothing passes between two nodes, but both reach all others",
    "loss": "a share `value` of all messages is lost for `seconds`; others are duplicated and reordered",
    "join": "a new participant arrives",
    "leave": "a participant leaves in order",
    "lie": "a participant says something wrong for one step",
}
"""Kind -> what happens. Each world takes those that can happen to it."""
EFFECTS_BEFORE_DEATH = (1, 1, 1, 2, 2, 3, 5)
"""Values of `kill-midway` in random schedules: most events have few effects."""
RESTART_S = 2.0
"""A killed process is back after this time where its fault does not say when."""
Place = tuple[str, int, int]
"""A participant's name, its stage, and its number among the replicas of that stage."""


@dataclass(frozen=True)
class WorldFault:
    """One fault."""

    at: float
    """Seconds since the world began."""
    kind: str
    who: tuple[str, ...]
    """Names of the nodes; empty for `loss`."""
    seconds: float
    """How long it lasts; 0 for ever."""
    value: float = 0.0
    lie: Lie | None = None

    def __post_init__(self) -> None:
        assert self.kind in KINDS, f"no kind of fault {self.kind!r}; there are {', '.join(KINDS)}"

    @property
    def for_good(self) -> bool:
        """Whether a node goes and never comes back."""
        return self.kind in ("kill", "kill-machine", "kill-midway", "leave") and not self.seconds

    def __str__(self) -> str:
        return f"{self.kind} {'+'.join(self.who)} {self.seconds:g}s at second {self.at:.2f}, value {self.value:g}"


class ScheduledFaults:
    """A schedule as users write it, as faults of a world, and which of them have happened.

    Args:
        faults: the schedule. Faults of the driver are left out, because worlds have none.
        places: returns the places of all participants.
    """

    def __init__(self, faults: Iterable[Fault], places: Callable[[], Sequence[Place]]) -> None:
        self.faults = tuple(fault for fault in faults if DRIVER not in fault.who)
        self._places = places
        self._happened: set[tuple[int, str]] = set()
        """(Number of the fault, participant or role that it hit)."""
        self._partitions: set[int] = set()

    def missing(self) -> list[str]:
        """Faults that have not happened, with the participant or role that each should hit."""
        places = self._places()
        return [
            f"{fault}: {target}"
            for number, fault in enumerate(self.faults)
            for target in fault.hit(places)
            if (number, target) not in self._happened
        ]

    def is_pending(self, number: int) -> bool:
        """Whether a fault has yet to hit one of its targets."""
        return any((number, target) not in self._happened for target in self.faults[number].hit(self._places()))

    def strike(self, number: int, place: Place, now: float, *, leads: bool) -> list[WorldFault]:
        """Mark a scheduled fault as done for a participant, and return the world faults to carry out.

        The result is empty if it has happened already, or is not meant for this participant.

        A fault is meant for the participants that it names, or for whoever leads; the caller vouches for that with
        `leads`. For example, `freeze stage-1/0 5s` gives a `freeze-shard` and a `freeze` of that participant. A
        partition gives one fault, which cuts off all whom it names together.
        """
        fault = self.faults[number]
        name = place[0]
        named = fault.means(*place)
        target = fault.role_of(*place)
        if (number, target) in self._happened or not (named or leads):
            return []
        self._happened.add((number, target))
        if fault.what not in (FaultKind.PARTITION, FaultKind.ONE_WAY):
            value = fault.factor if fault.what is FaultKind.SLOW else 0.0
            seconds = fault.seconds or RESTART_S
            return [WorldFault(now, kind, (name,), seconds, value, fault.lie) for kind in _kinds(fault)]
        if named and number in self._partitions:
            return []  # one partition separates all who are named
        self._partitions.add(number)
        side = {name, *(other[0] for other in self._places() if fault.means(*other))}
        return [WorldFault(now, fault.what, tuple(sorted(side)), fault.seconds)]


def _kinds(fault: Fault) -> list[str]:
    """Return the kinds of world faults that a scheduled fault consists of.

    To freeze a participant, its shards are frozen first, because a frozen process no longer reaches them.
    """
    if fault.part is FaultTarget.SHARD:
        return [f"{fault.what}-shard"]
    both = fault.what is FaultKind.FREEZE and fault.part is FaultTarget.PARTICIPANT
    return ["freeze-shard", "freeze"] if both else [fault.what]
