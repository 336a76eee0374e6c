"""Who answers for the late and the spoilt microbatches of a flowing round, and what that costs the member."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from actors.steps.consensus.committed_view import Route
from actors.steps.open_run.flowing.events import MicrobatchesDropped
from actors.steps.open_run.flowing.memory import Flight, FlowMemory
from actors.steps.open_run.flowing.pace import MOST_SPOILT, culprits, spoiler
from actors.steps.open_run.flowing.standings import EXCUSED
from actors.steps.open_run.trust.judge import enter_fault, is_charged
from actors.steps.open_run.trust.validations import Validations
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.rounds.planner import Key
from actors.steps.shared.faults import Fault
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext

LATE_STEPS = 2
"""A member that alone holds up this many steps of a round has a fault. After the first, it had less work already."""
STUCK = 4
"""A member is given up at its first drop if it has this many overdue microbatches for each one that has come back."""
MANY_REPLICAS = 4
"""From this number of replicas on, a stage rather loses the work of a slow contributor than waits for it again."""


@dataclass(frozen=True)
class Blame:
    """Judges by routes alone, which no member can falsify.

    Args:
        context: shared state.
        memory: the leader's.
        reports: what members hold.
        validations: those of the step under way, with the members that compute each stage.
    """

    context: StepContext
    memory: FlowMemory
    reports: MemberReports
    validations: Validations

    def for_late(self, late: Mapping[Key, Flight], step: int, *, are_many: bool) -> None:
        """Give less work to who has held these microbatches up. `are_many`: whether most of the step is missing."""
        context = self.context
        memory = self.memory
        routes = [flight.route for flight in late.values() if not flight.is_excused]
        validates = [purpose is Purpose.VALIDATE for purpose, _ in late]
        first_late = min(index for _, index in late)
        timely = self._timely_since(first_late - context.setup.num_microbatches // 2)
        blamed = culprits(((route.origin, *route.replicas) for route in routes), timely, context.decision.contributors)
        context.notify(MicrobatchesDropped(step, len(late), tuple(map(context.name, blamed))))
        for peer in memory.standings.blame(blamed):
            if peer in context.decision.contributors:
                memory.suspend(peer, Fault.SILENT)
        if len(blamed) == 1 and all(validates):
            (peer,) = blamed
            if any(peer in route for route in timely) and not self._owes_training(peer):
                self.validations.missed_alone(peer)
        elif len(blamed) == 1 and not are_many:
            self._note_laggard(*blamed.popitem(), step, first_late)
        if any(validates):  # no step ends until it is done
            memory.standings.end_step()

    def for_spoilt(self) -> None:
        """Suspend the contributor on whose routes values keep turning out not finite, once that is clear."""
        memory = self.memory
        spoilt = [entry for entry in memory.led.spoilt if memory.ledger.out.isdisjoint(entry[1])]
        spoilt = spoilt[-MOST_SPOILT:]
        memory.led.spoilt = spoilt
        timely = self._timely_since(min((index for index, _ in spoilt), default=memory.led.released))
        peer = spoiler([route for _, route in spoilt], timely, self.context.decision.contributors)
        if peer and (peer in memory.led.refusers or is_charged(self.context, peer, Fault.NOT_FINITE)):
            memory.suspend(peer, Fault.SPOILT)

    def leave_out_laggards(self, end_step: int) -> None:
        """The round's work is over before this step. The average does not wait for those who were late lately."""
        memory = self.memory
        for peer, steps in memory.led.late_steps.items():
            is_recent = max(steps) >= end_step - LATE_STEPS
            if is_recent and memory.standings.is_failing(peer) and self._is_dispensable(peer):
                memory.leave_out(peer, "its last microbatches were late, so the average does not wait for it")

    def _timely_since(self, first: int) -> list[Route]:
        led = self.memory.led
        return [self.memory.ledger.routes.get(index, ()) for index in range(first, led.released) if index in led.done]

    def _owes_training(self, peer: str) -> bool:
        flights = self.memory.led.flights.items()
        return any(purpose is Purpose.TRAIN and peer in flight.route.replicas for (purpose, _), flight in flights)

    def _note_laggard(self, peer: str, delivered: float, step: int, first_late: int) -> None:
        """One member has held up a step. If it goes on like that, the average would have to wait for it, too."""
        late_steps = self.memory.led.late_steps.setdefault(peer, set())
        late_steps.add(step)
        is_repeated = len(late_steps) >= LATE_STEPS
        is_hopeless = (is_repeated and delivered < EXCUSED) or self._is_stuck(peer, first_late)
        if is_hopeless and self._is_dispensable(peer):
            self.memory.suspend(peer, Fault.SILENT)
        elif is_repeated:
            enter_fault(self.context, peer, Fault.SLOW)

    def _is_stuck(self, peer: str, first_late: int) -> bool:
        """Whether nearly all that a member was given after a late microbatch is overdue, and little of the others'."""
        memory = self.memory
        due_at = self.context.now - memory.pace.usual_s
        flights = (flight for flight in memory.led.flights.values() if flight.released_at < due_at)
        overdue = Counter(peer in flight.route.replicas for flight in flights)
        returned = Counter(peer in route for route in self._timely_since(first_late))
        others_keep_up = returned[False] >= STUCK * max(1, overdue[False])
        return memory.pace.usual_s > 0 and others_keep_up and overdue[True] >= STUCK * max(1, returned[True])

    def _is_dispensable(self, peer: str) -> bool:
        """Whether the work of a contributor is worth less than a wait for it."""
        replicas = self.validations.stages[self.reports.stage_of(peer) or 0]
        return peer in self.context.decision.contributors and len(replicas) >= MANY_REPLICAS
