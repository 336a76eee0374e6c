"""Excludes from the step a member whose messages make the leader plan again and again.

A *disruption* is a message that forces a new plan, such as a complaint that a microbatch is late. Each one could be
true, but a liar could stall the run with them. So the leader counts them for each member that may lie: all members if
voters may lie, and an open run's contributors. In an open run, each exclusion also enters the record of faults. Among
trusted members, all such messages are believed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable

from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.pipeline.messages import MicrobatchDone, MicrobatchLate
from actors.steps.shared.faults import Fault
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext

MAX_DISRUPTIONS = 12
"""The most disruptions of one member in one step. With fewer, honest members are excluded on bad links; more let a liar
waste time."""
FALSE_COMPLETION = 4
"""The disruptions that a false report of a completed microbatch counts for. So its sender is excluded before the
members that correct it."""


class Disruptions:
    """The disruptions of one slot.

    Args:
        context: shared state.
        member_reports: who works in this slot.
        exclude: leaves a member out of the step, with a reason.
    """

    def __init__(
        self, context: StepContext, member_reports: MemberReports, exclude: Callable[[str, str], None]
    ) -> None:
        self._context = context
        self._member_reports = member_reports
        self._exclude = exclude
        self._counts: Counter[str] = Counter()
        self._completed: dict[tuple[Purpose, int], tuple[str, object]] = {}
        """Microbatch -> who has reported it done last, and on which route."""

    def begin_step(self) -> None:
        """Reset the counts for another step of the round, in which honest members may again have bad luck."""
        self._counts.clear()

    def count(self, peer: str, times: int = 1) -> None:
        """Count a member's disruption, and exclude the member if it has caused too many."""
        self._counts[peer] += times
        too_often = self._may_lie(peer) and self._counts[peer] >= MAX_DISRUPTIONS
        if (too_often or not self._context.trust.is_heard(peer)) and peer not in self._member_reports.excluded:
            self._exclude(peer, "its reports keep forcing new plans")

    def count_report(self, peer: str) -> None:
        """Count a report that forces a new plan. If it was asked for, it counts against those who named its sender."""
        for cause in self._member_reports.reachability.causes_of(peer):
            self.count(cause)

    def miscounted(self, peer: str, missing: Iterable[int]) -> None:
        """Count that a member lacks the microbatches `missing`, against it and against those who reported them done."""
        self.count(peer)
        keys = {(Purpose.TRAIN, index) for index in missing} & self._completed.keys()
        reporters = sorted({self._completed[key][0] for key in keys})
        for reporter in reporters:
            self.count(reporter, FALSE_COMPLETION)
        for suspect in reporters or [peer]:
            if self._context.trust.hear(peer, suspect, Fault.DISRUPTS):
                self._context.trust.enter_fault(suspect, Fault.DISRUPTS, "it has reported work that was not done")

    def believes_done(self, sender: str, message: MicrobatchDone) -> bool:
        """Whether a completion counts: once for each planned route."""
        if not self._may_lie(sender):
            return True
        key = (message.purpose, message.index)
        if not self._is_planned(message) or self._completed.get(key, ("", None))[1] == message.route:
            return False
        self._completed[key] = (sender, message.route)
        return True

    def believes_late(self, sender: str, message: MicrobatchLate) -> bool:
        """Whether a complaint counts. It is a disruption by its sender."""
        if not self._may_lie(sender):
            return True
        if not self._is_planned(message):
            return False
        self.count(sender)
        self.overdue([message.peer])
        return True

    def overdue(self, peers: Iterable[str]) -> None:
        """If voters may lie, exclude late workers that say they cannot reach others, so that these get their turn.

        That applies only in a stage of which another replica is left out as unreachable.
        """
        reports = self._member_reports
        waiting = {reports.stage_of(peer) for peer in reports.disconnected} if self._context.view.tolerated else set()
        for peer in peers:
            if reports.stage_of(peer) in waiting and reports.unreachable.get(peer) and peer in reports.workers():
                self._exclude(peer, "it is late, and says that it cannot reach others")

    def _may_lie(self, peer: str) -> bool:
        return bool(self._context.view.tolerated) or self._context.trust.may_lie(peer)

    def _is_planned(self, message: MicrobatchDone | MicrobatchLate) -> bool:
        return self._context.plan.routes.get((message.purpose, message.index)) == message.route
