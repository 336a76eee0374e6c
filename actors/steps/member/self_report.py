"""What a participant reports of itself: to the leader what it holds, and to all members that it wants a vote.

A member's `MemberReport` says which commit its shards hold, which microbatches it has counted, and whom it cannot
reach. It is sent whenever the leader may be wrong about that. A joiner instead asks first for a stage and then for a
vote, once per heartbeat, until a decision admits it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from actors.run_events.participant import JoinDenied
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.leader_messages import ReportUpdate
from actors.steps.consensus.membership_messages import AdmissionRequest, RequestDenied, StageRequest
from actors.steps.consensus.messages import DecisionRequest
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.planned_route import Attempt
from actors.steps.consensus.room import COUNTED
from actors.steps.recovery.checkpoint_messages import StoreAccess
from actors.steps.recovery.local_snapshots import loadable_snapshots
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared.checkpoint_rules import is_step_saved
from actors.steps.shared.effects import Departed
from actors.steps.shared.part import Part, on_message, on_timer
from actors.steps.shared.step_state import StepContext

MOST_TOLD = 16
"""Unusable checkpoints that a report lists."""
ASKED = 3
"""Replicas that a joiner asks besides a committee, and other participants if it knows of no voter that it can reach."""
FEW_PEERS = 8
"""Among more peers than this, a joiner does not ask all again whenever a link forms, which would ask each once for
every other."""


def packed_report(context: StepContext, report: MemberReport) -> MemberReport:
    """Shorten the report of a long round: drop the single losses of the steps whose loss a plan has already named."""
    if not (context.plan.losses and context.packs_work((COUNTED * len(report.counted)).weight)):
        return report
    losses = context.plan.losses[: context.setup.rounds.length(context.step)]
    size = context.setup.num_microbatches
    later = {index: loss for index, loss in report.counted.items() if index >= len(losses) * size}
    earlier = PackedWork.of({"": report.counted.keys() - later.keys()}, [[""]], len(losses), size)
    return replace(report, counted=later, earlier=earlier, earlier_losses=losses)


class SelfReport(Part):
    """Reports of this participant. Leaders plan by such reports.

    Args:
        context: shared state.
        worker: knows what is counted.
        averaged: returns how far an average has got that can be resumed.
    """

    def __init__(
        self, context: StepContext, worker: StageWorker, averaged: Callable[[], Attempt | None] = lambda: None
    ) -> None:
        super().__init__(context)
        self._averaged = averaged
        self._worker = worker
        self._missed: frozenset[str] = frozenset()
        """Members that the last report has called unreachable."""
        self._requests = 0
        self._denied = ""
        self._denied_by: set[str] = set()
        """Participants that say that a request will always be denied."""

    def report(self) -> MemberReport:
        """Return what this participant holds."""
        context = self._context
        followed = context.plan.last_order[:2] == (context.paxos.slot, context.paxos.promised)
        unreachable = self.unreachable()
        self._missed = frozenset(unreachable)
        # Where the run waits for members to return, one whose shards are not built yet may have the commit on its disk.
        may_restore = context.awaits_stages and not context.held.built
        report = MemberReport(
            context.me.generation,
            context.held.commit if context.held.applying is None else context.held.applying.commit,
            dict(self._worker.counted) if context.ready else {},
            self._worker.tokens_per_s,
            context.held.data_ok,
            context.setup.config_hash,
            context.plan.last_order[2] if followed else -1,
            unreachable,
            context.held.parameter_hash if context.held.commit >= 0 and context.held.applying is None else "",
            loadable_snapshots(context),
            context.saved.newest_checkpoint,
            context.held.restoring or may_restore,
            {
                f"{timeline}/{commit}": why
                for (timeline, commit), why in list(context.saved.unusable_checkpoints.items())[-MOST_TOLD:]
            },
            context.process.spare,
            context.timeline,
            context.plan.last_plan,
            context.own_routes(),
            held_before=context.setup.held_before if context.view.number == 0 else (),
            averaged=self._averaged(),
        )
        return packed_report(context, self._worker.kinds.current.told(report))

    def unreachable(self) -> tuple[str, ...]:
        """Members that this participant cannot reach."""
        context = self._context
        return tuple(sorted(context.view.peers - context.peers.reachable))

    def peer_up(self, peer: str) -> None:
        """Repeat the report or the request to join, which the peer or the leader may have missed."""
        context = self._context
        asking = context.timeouts.is_running(("join",))
        if asking and context.peers.presumed:
            return  # the timer asks in a mesh whose links form on demand
        # Among many peers, a joiner asks only the new peer and the leader; see `FEW_PEERS`.
        if asking and len(context.peers.reachable) > FEW_PEERS and (request := self._request()) is not None:
            for to in sorted({peer, context.leader.peer_id} & context.peers.reachable - {context.me.peer_id}):
                context.send(to, request)
        elif not context.paxos.is_admitted or context.view.member(peer) is not None:
            self.send()

    def peer_lost(self, peer: str) -> None:
        """Tell the leader whom this member cannot reach."""
        context = self._context
        if context.paxos.is_admitted and peer != context.leader.peer_id and context.view.member(peer) is not None:
            self.send()

    def slot_begun(self) -> None:
        """Report to the slot's leader what the last decision does not show, or as a joiner ask for a vote.

        The leader cannot know whom this member fails to reach, or that its access to the corpus has changed.
        """
        context = self._context
        if context.paxos.is_admitted:
            context.timeouts.cancel(("join",))
            record = context.decision.record
            may_change = context.reads_tokens or context.setup.is_supervised  # a newcomer opens its corpus late
            is_outdated = (
                may_change and record is not None and context.held.data_ok != (context.me.name in record.sources)
            )
            if self.unreachable() or is_outdated:
                self.send()
        elif not context.timeouts.is_running(("join",)):
            self.request_admission()

    def parameters_ready(self) -> None:
        """Tell a leader that does not count on this participant that it can work."""
        context = self._context
        if context.me.peer_id not in context.plan.workers or not context.paxos.is_admitted:
            self.send()

    def parameters_hashed(self) -> None:
        """Ask for a vote again as a joiner, now with the parameters' hash that admission needs."""
        if self._context.ready and not self._context.paxos.is_admitted:
            self.send()

    def corpus_changed(self) -> None:
        """Report whether the corpus can be read, since the leader chooses the origins by that."""
        self.send()

    def parameters_missing(self) -> None:
        """Tell the leader not to count on this participant."""
        self.send()

    def send(self) -> None:
        """Report to the leader; without a vote, ask all members for one."""
        context = self._context
        paxos = self._context.paxos
        if not paxos.is_admitted:
            self.request_admission()
        elif context.step >= 0:
            context.send(context.leader.peer_id, ReportUpdate(paxos.slot, paxos.promised, self.report()))

    @on_timer("join")
    def ask_again(self, timer: str, text: str) -> None:
        """Repeat the request, since no vote was given yet."""
        self.request_admission()

    def request_admission(self) -> None:
        """Ask for a vote, or for a stage first, and again after a heartbeat."""
        context = self._context
        if (request := self._request()) is not None:
            context.timeouts.after(context.now, ("join",), context.setup.heartbeat_s, "")
            for peer in self._to_ask():
                context.send(peer, request)

    def _to_ask(self) -> list[str]:
        """Return the peers to which a joiner sends its request: in a small run, all that it can reach.

        In a large run it asks the voters, a few replicas of its stage (other ones each time), and an open run's members
        that keep the stage's state. While it sees no quorum, it also asks a few arbitrary peers.
        """
        context = self._context
        view = self._context.view
        me = self._context.me
        reachable = context.peers.reachable - {me.peer_id}
        if not view.committee and len(reachable) < context.setup.max_links:
            return sorted(reachable)
        self._requests += 1
        voters = [voter.peer_id for voter in view.voting if voter.peer_id in reachable]
        replicas = [replica.peer_id for replica in view.replicas(me.stage) if replica.peer_id in reachable]
        others = [] if context.has_quorum else sorted(reachable)
        asked = (context.some_of(peers, ASKED, self._requests) for peers in (replicas, others))
        return sorted({*voters}.union(*asked, context.custody.history_keepers(replicas)))

    @on_message(StoreAccess)
    def store_access(self, peer: str, message: StoreAccess) -> None:
        """Record whether a participant can use the checkpoint store."""
        if self._context.peers.stores.get(peer) != message.has_store:
            self._context.peers.stores[peer] = message.has_store
            self._context.everyone.stores_changed()

    def _request(self) -> StageRequest | DecisionRequest | AdmissionRequest | None:
        """Return what this participant has to ask for next; None if it wants no vote."""
        context = self._context
        me = self._context.me
        process = self._context.process
        slot = context.decision.slot
        if context.paxos.is_admitted or context.finished or (process.leaving and not self.needed):
            return None
        if context.step >= 0 and me.peer_id not in context.decision.assignments:
            config = context.setup.config_hash
            wish = me.stage if me.stage >= 0 else context.setup.wished_stage
            return StageRequest(slot, me.generation, me.name, wish, process.memory, config, process.spare)
        return DecisionRequest(slot) if me.stage < 0 else AdmissionRequest(slot, me.name, me.stage, self.report())

    @property
    def needed(self) -> bool:
        """Whether this participant must not leave, voter or not, because it holds a stage that no other member serves.

        A club's member is never needed, since it brings its state back. If the node is about to go (`process.overdue`),
        the participant is needed only until its parameters are saved.
        """
        context = self._context
        if not context.absence.keeps_last_replica:
            return False
        overdue = context.process.overdue
        if overdue is not None and (is_step_saved(context) or overdue.saved_commit == context.step):
            return False
        return context.held.commit >= 0 and not [
            replica for replica in context.view.replicas(context.me.stage) if replica != context.me
        ]

    @on_message(RequestDenied)
    def denied(self, peer: str, message: RequestDenied) -> None:
        """Report each reason once. This participant gives up if it can never get a stage, or is removed for good."""
        if message.final and not self._context.trust.has_say(peer):
            self._context.ignore("a final denial from a contributor")
            return
        if message.final:
            self._denied_by.add(self._context.peers.holder(peer))
        # A newcomer without a stage gives up at the first final denial. A participant that has a stage needs several,
        # so that no single peer can drive it away. Peers that share a ticket count once (`peers.holder`).
        if message.final and self._context.me.stage < 0:
            self._context.fail(message.reason, alone=True, tell=False)
        elif not self._context.paxos.is_admitted and len(self._denied_by) > max(1, self._context.view.tolerated):
            self._context.timeouts.clear()
            self._context.out.append(Departed(f"{self._context.me.name} has to leave: {message.reason}"))
        elif message.reason != self._denied:
            self._denied = message.reason
            self._context.notify(JoinDenied(self._context.named(peer), message.reason))
