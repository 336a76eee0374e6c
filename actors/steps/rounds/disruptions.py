"""If voters may lie: members whose messages make the leader plan again and again are excluded from the step.

Each such message could be true, so they are counted. Among friends, all of them are believed. In an open run, those
of contributors are counted, and each exclusion enters the record of faults.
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
"""Disruptions that it counts for. So a member that reports one is excluded before those that correct it."""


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
        """Another step of the round begins, in which honest members may again have bad luck."""
        self._counts.clear()

    def count(self, peer: str, times: int = 1) -> None:
        """A member forces a new plan."""
        self._counts[peer] += times
        too_often = self._may_lie(peer) and self._counts[peer] >= MAX_DISRUPTIONS
        if (too_often or not self._context.trust.is_heard(peer)) and peer not in self._member_reports.excluded:
            self._exclude(peer, "its reports keep forcing new plans")

    def count_report(self, peer: str) -> None:
        """A member's report forces a new plan. If it was asked for, that counts against those who had named it."""
        for cause in self._member_reports.reachability.causes_of(peer):
            self.count(cause)

    def miscounted(self, peer: str, missing: Iterable[int]) -> None:
        """A member has counted other microbatches than the leader was told; it lacks `missing`."""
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
        """Deal with late workers, which may hold up the step.

        One that has displaced another replica changes places with it.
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
