"""Paxos phase 1: ask all members for a promise and for what they hold, until a quorum has answered.

`Leader` begins with this phase unless it already knows what the members hold. It ends in the vote if a voter has
already accepted a proposal for this slot, and otherwise in the work phase, which plans from the members' reports.

A *candidate* is a member in this phase, which wants to lead and has no quorum yet.
"""

from __future__ import annotations

from actors.run_events.leadership import ProposalAdopted
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.messages import Promise
from actors.steps.rounds.led_slot import LedSlot, PauseReason
from actors.steps.rounds.phases import LeaderPhase, Phase

WAIT_HEARTBEATS = 2
"""The heartbeats for which a candidate waits for every reachable member. After that, a quorum is enough."""
YIELD_HEARTBEATS = 6
"""A candidate without a quorum for so long is ready to follow any other member, also the leader before it.

If voters may lie, a leader that has restarted is a whole turn ahead of the ballots that others follow. It rejects its
successor, which cannot be elected if that vote is needed.
"""


class GatherPhase(Phase):
    """Prepare is sent; promises and reports come in."""

    name = LeaderPhase.GATHER

    def __init__(self, slot: LedSlot) -> None:
        super().__init__(slot)
        self._awaited = self._without_report()
        self._yields_at = self._context.now + YIELD_HEARTBEATS * self._context.setup.heartbeat_s

    def _without_report(self) -> set[str]:
        """Return the members whose reports are still worth waiting for."""
        context = self._context
        silent = (context.peers.reachable & context.view.peers) - self._slot.member_reports.reports.keys()
        return {peer for peer in silent if context.trust.is_heard(peer) and not self._is_silent_leader(peer)}

    def _is_silent_leader(self, peer: str) -> bool:
        """Whether a peer is the slot's first leader, has long been silent, and need not be waited for.

        That applies only in a round that can do without any member's work (see `trust.waits_for_silent_leader`). Such a
        round does not wait again for the leader that it has just replaced.
        """
        context = self._context
        if context.trust.waits_for_silent_leader or peer != context.view.ballot_owner(context.paxos.slot, 0).peer_id:
            return False
        silent_s = context.now - context.peers.heard_at.get(peer, context.now)
        return peer != context.me.peer_id and silent_s > YIELD_HEARTBEATS * context.setup.heartbeat_s

    def enter(self) -> LeaderPhase:
        """Wait for the answers. The leader has sent Prepare, which every heartbeat repeats."""
        self._wait()
        return self.name

    def _wait(self) -> None:
        """Start the timeout for the answers.

        It is longer if voters were removed: they may have made a decision that only one of the other members knows.
        """
        context = self._context
        view = self._context.view
        seconds = WAIT_HEARTBEATS * context.setup.heartbeat_s
        if view.removed:
            seconds = max(seconds, context.setup.min_timeout_s)
        text = f"step {context.step}: not enough members answered {context.me.name}, who wants to lead"
        context.timeouts.after(context.now, ("gather",), seconds, text)

    def promise(self, sender: str, message: Promise) -> LeaderPhase:
        """Continue when all reachable members have answered."""
        context = self._context
        broadcast = self._slot.broadcast
        if context.view.is_admitted(sender, message.report.generation):
            broadcast.answered.add(sender)
            self.report(sender, message.report)
        is_elected = self._promises >= context.view.quorum
        # If only a committee votes, the other members report only once they are shown the quorum's promises.
        if is_elected and broadcast.elected is None and context.paxos.needs_mandate(context.paxos.promised):
            broadcast.announce_election()
            self._wait()
        return self._gathered(late=False)

    def report(self, sender: str, report: MemberReport) -> LeaderPhase:
        """Keep a member's report until the work begins."""
        self._slot.member_reports.reports[sender] = report
        self._awaited.discard(sender)
        return self.name

    def peers_changed(self, lost: list[str]) -> LeaderPhase:
        """Stop waiting for members that cannot be reached."""
        self._awaited = self._without_report()
        return self._gathered(late=False)

    def timeout(self, timer: str, text: str) -> LeaderPhase:
        """Continue with a quorum; without one, pause and keep asking."""
        if timer != "gather":
            return self.name
        following = self._gathered(late=True)
        if following is self.name:
            view = self._context.view
            detail = f"only {self._promises} of {len(view.voting)} members answer"
            self._slot.pause(PauseReason.TOO_FEW_PROMISES, detail, silent=view.number == 0)
            if self._context.now >= self._yields_at:
                self._context.paxos.allow_successors()
            self._wait()
        return following

    @property
    def _promises(self) -> int:
        proposer = self._context.paxos.proposer
        return len(proposer.promises) if proposer is not None else 0

    def _gathered(self, *, late: bool) -> LeaderPhase:
        """Return the next phase if enough members have answered, and else this one. With `late`, a quorum is enough."""
        context = self._context
        reports = self._slot.member_reports
        view = context.view
        if self._promises < view.quorum or (self._awaited and not late):
            return self.name
        # The run's first decision names the generation of each member's process, so all have to answer.
        if view.number == 0 and len(self._slot.broadcast.answered) < len(view.members):
            return self.name
        context.timeouts.cancel(("gather",))
        # A proposal that a voter has accepted may already be decided, so Paxos allows no other one.
        accepted = context.paxos.highest_accepted()
        if accepted is not None:
            context.notify(ProposalAdopted(context.me.name, accepted.slot))
            self._slot.proposal = accepted
            return LeaderPhase.VOTE
        for peer, report in reports.reports.items():
            reports.take(peer, report)
        self._slot.planner.take_over(self._slot.planner.adopt_reported(reports.reports))
        self._slot.exclude_unreachable()
        self._slot.broadcast.order = None
        return LeaderPhase.WORK
