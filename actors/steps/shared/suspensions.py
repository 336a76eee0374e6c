"""Reads the suspensions out of a commit's record, for the admission server and for status displays.

An open run *suspends* a contributor that keeps having faults: its machine gets no work for some rounds.
`fault_record.py` decides that, and this module puts it into words.
"""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.shared.faults import Fault


@dataclass(frozen=True)
class Suspension:
    """A contributor's machine that gets no work."""

    name: str
    fault: Fault
    rounds: int
    """The length of the suspension."""
    rounds_left: int
    """The rounds that it still sits out; 0 if it only waits for its link to recover."""

    @property
    def length(self) -> str:
        """How long it goes on, as words that follow "is suspended"."""
        if not self.rounds_left:
            return "until its link recovers"
        return "for the next round" if self.rounds_left == 1 else f"for {self.rounds_left:,} more rounds"

    @property
    def reason(self) -> str:
        """Why, and what its owner should check."""
        return f"{self.fault.value}. {self.fault.rule.advice}"

    @property
    def text(self) -> str:
        """All of it, as words that follow "this machine"."""
        return f"is suspended {self.length}, because {self.reason}"


def suspensions_in(record: CommitRecord | None) -> dict[str, Suspension]:
    """Return name -> its suspension, for those that go on after a commit."""
    if record is None:
        return {}
    suspensions = {}
    for entry in record.faults:
        if entry.is_suspended and entry.returns_in != 1:  # at 1, it may work again in the next round
            fault = Fault.__members__.get(entry.fault, Fault.WRONG)
            suspensions[entry.name] = Suspension(entry.name, fault, entry.rounds, max(0, entry.returns_in - 1))
    return suspensions
