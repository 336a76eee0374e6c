"""Paxos phase 1: ask all members for a promise and for what they hold, until a quorum has answered."""

from __future__ import annotations

from actors.run_events.leadership import ProposalAdopted
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.messages import Promise
from actors.steps.leadership.leader_phase import LeaderPhase, Phase
from actors.steps.leadership.led_slot import PauseReason

WAIT_HEARTBEATS = 2
"""After this many heartbeats a quorum is enough; before, every reachable member is awaited."""


class GatherPhase(Phase):
    """Prepare is sent; promises and reports come in."""

    name = LeaderPhase.GATHER

    def enter(self) -> LeaderPhase:
        """Wait for the answers. The leader has sent Prepare, which every heartbeat repeats."""
        context = self._context
        self._wait(f"step {context.step}: not enough members answered {context.me.name}, who wants to lead")
        return self.name

    def _wait(self, text: str) -> None:
        context = self._context
        context.timeouts.after(context.now, ("gather",), WAIT_HEARTBEATS * context.setup.heartbeat_s, text)

    def promise(self, sender: str, message: Promise) -> LeaderPhase:
        """Continue when all reachable members have answered."""
        if self._context.view.is_admitted(sender, message.report.generation):
            self.report(sender, message.report)
        return self._gathered(late=False)

    def report(self, sender: str, report: MemberReport) -> LeaderPhase:
        """Keep it until the work begins."""
        self._slot.member_reports.reports[sender] = report
        return self.name

    def peers_changed(self, lost: list[str]) -> LeaderPhase:
        """A member that cannot be reached is not awaited."""
        return self._gathered(late=False)

    def timeout(self, timer: str, text: str) -> LeaderPhase:
        """Continue with a quorum; without one, pause and keep asking."""
        if timer != "gather":
            return self.name
        following = self._gathered(late=True)
        if following is self.name:
            view = self._context.view
            detail = f"only {self._promises} of {len(view.members)} members answer"
            self._slot.pause(PauseReason.TOO_FEW_PROMISES, detail, silent=view.number == 0)
            self._wait(text)
        return following

    @property
    def _promises(self) -> int:
        proposer = self._context.paxos.proposer
        return len(proposer.promises) if proposer is not None else 0

    def _gathered(self, *, late: bool) -> LeaderPhase:
        """Work, or vote again on what may have been decided; `late`: members that have not answered are not awaited."""
        context, reports = self._context, self._slot.member_reports
        reachable = {member.peer_id for member in context.view.members if member.peer_id in context.peers.reachable}
        if self._promises < context.view.quorum or not (late or reachable <= reports.reports.keys()):
            return self.name
        context.timeouts.cancel(("gather",))
        accepted = context.paxos.highest_accepted()
        if accepted is not None:
            context.notify(ProposalAdopted(context.me.name, accepted.slot))
            self._slot.proposal = accepted
            return LeaderPhase.VOTE
        for peer, report in reports.reports.items():
            reports.take(peer, report)
            if report.last_plan[:2] < (context.paxos.slot, context.paxos.promised):  # else no plan could replace it
                context.adopt_plan(report.last_plan, report.routes)
        self._slot.planner.take_over()
        self._slot.exclude_unreachable()
        self._slot.broadcast.order = None
        return LeaderPhase.WORK
