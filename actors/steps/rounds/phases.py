"""The phases of leading a slot, in any kind of round. A method handles each event and returns the next phase.

`leader.py` has the diagram of the phases. `work_phase.py` and `average_phase.py` have what all kinds of round share,
and `exact_phases.py` completes them for ordinary steps. `return self.name` means that the phase goes on. In `Phase`,
the docstring of a method says which event it handles.
"""

from __future__ import annotations

import enum
from typing import ClassVar

from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.leader_messages import AveragingStalled, ReadyToCommit, ReportUpdate
from actors.steps.consensus.messages import Promise
from actors.steps.pipeline.messages import MicrobatchDone, MicrobatchLate
from actors.steps.rounds.led_slot import LedSlot
from actors.steps.shared.shard_jobs import Purpose


class LeaderPhase(enum.Enum):
    """What the leader of a slot waits for."""

    IDLE = "idle"
    """Nothing: this participant does not lead."""
    GATHER = "gather"
    """Promises of a quorum, with a report of what each member holds (Paxos phase 1)."""
    WORK = "work"
    """It waits until every stage has counted every microbatch."""
    AVERAGE = "average"
    """It waits until the replicas of every stage have averaged, and hold what would be committed."""
    VOTE = "vote"
    """It waits until a quorum accepts the proposed decision (Paxos phase 2)."""


class Phase:
    """A phase that ignores all events. Subclasses handle those that matter to them.

    Args:
        slot: what the leader knows and has ordered in this slot.
    """

    name: ClassVar[LeaderPhase]

    def __init__(self, slot: LedSlot) -> None:
        self._slot = slot
        self._context = slot.context

    def enter(self) -> LeaderPhase:
        """Begin the phase; returns another one if it is over at once."""
        return self.name

    def consider(self) -> LeaderPhase:
        """Check again what is due, because something outside of the slot's messages has changed."""
        return self.name

    def consider_soon(self) -> LeaderPhase:
        """Do what `consider` does, for frequent changes. A subclass may wait, and handle a burst of them at once."""
        return self.consider()

    def requested(self) -> LeaderPhase:
        """A participant asks for a vote, for a stage, or to leave."""
        return self.name

    def promise(self, sender: str, message: Promise) -> LeaderPhase:
        """A member has promised to follow this leader, and reports what it holds."""
        return self.name

    def report(self, sender: str, report: MemberReport) -> LeaderPhase:
        """A voter reports what it holds."""
        return self.name

    def peers_changed(self, lost: list[str]) -> LeaderPhase:
        """Peers came or went; `lost`: members that had reported and cannot be reached."""
        return self.name

    def microbatch_done(self, message: MicrobatchDone) -> LeaderPhase:
        """A microbatch has passed forward and backward through all stages."""
        return self.name

    def microbatch_late(self, message: MicrobatchLate) -> LeaderPhase:
        """A microbatch did not come back from a participant in time."""
        return self.name

    def microbatch_returned(self, sender: str, message: MicrobatchDone) -> LeaderPhase:
        """A member says that a microbatch is done."""
        return self.name

    def microbatch_overdue(self, sender: str, message: MicrobatchLate) -> LeaderPhase:
        """A member says that a microbatch is late."""
        return self.name

    def work_dropped(self, peer: str, key: tuple[Purpose, int] | None) -> LeaderPhase:
        """A member's values were not finite. That has cost the microbatch `key`, or with None all its work."""
        self._context.plan.interrupted.add(peer)  # the next plan begins its microbatches again
        return self.name

    def values_refused(self, witness: str, peer: str, key: tuple[Purpose, int], *, is_confirmed: bool) -> LeaderPhase:
        """A contributor says that a neighbour's values were not finite, which has cost the microbatch `key`."""
        return self.work_dropped(peer, key)

    def ready_to_commit(self, sender: str, message: ReadyToCommit) -> LeaderPhase:
        """A participant holds its stage's average."""
        return self.name

    def not_ready(self, sender: str, message: ReadyToCommit, wrong: str) -> LeaderPhase:
        """A participant reports something about its average that cannot be true."""
        return self.name

    def averaging_advances(self, sender: str, message: ReportUpdate) -> None:
        """A participant still receives parts of the average."""

    def averaging_stalled(self, sender: str, message: AveragingStalled) -> LeaderPhase:
        """A participant misses parts of the average."""
        return self.name

    def timeout(self, timer: str, text: str) -> LeaderPhase:
        """A timer has expired; `text` says what was awaited."""
        return self.consider()


class Idle(Phase):
    """Another member leads, or none."""

    name = LeaderPhase.IDLE


class VotePhase(Phase):
    """Paxos phase 2: Accept is sent, and repeated with every heartbeat. Only a decision or another leader ends it."""

    name = LeaderPhase.VOTE

    def enter(self) -> LeaderPhase:
        """Send the proposal to the voters."""
        context = self._context
        slot = self._slot
        assert slot.proposal is not None
        context.timeouts.cancel(("done",))
        context.timeouts.cancel(("prepared",))
        slot.broadcast.next()
        slot.broadcast.ask_for_votes(slot.proposal)
        return self.name
