"""A whole round at the leader: the product plans, counts, orders and records it, and its encoder writes each message.

Members are not simulated. Each does what its plan says, and reports it in the form that a member would choose.
"""

from __future__ import annotations

import random
import time
from dataclasses import dataclass, field, replace
from typing import Any

from actors.messaging.registry import build_registry
from actors.migrations.levels import LAST_LEVEL
from actors.steps.consensus.acceptor_state import Proposal
from actors.steps.consensus.commit_record import MAX_SLICES, StepProfile, StepTimeline, Traffic
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.committee import COMMITTEE_SIZE
from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.leader_messages import ReadyToCommit, ReportUpdate, StartAveraging
from actors.steps.consensus.message_size import MAX_BYTES, size_of
from actors.steps.consensus.messages import Accept, Decided, Promise
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.paxos import PaxosInstance
from actors.steps.consensus.proof import Proof
from actors.steps.consensus.thin_decisions import thinned
from actors.steps.local_steps.planner import LocalPlanner
from actors.steps.member.self_report import packed_report
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.pipeline.messages import MicrobatchDone
from actors.steps.protocol import StepProtocol
from actors.steps.rounds.cut_orders import cut_averaging, cut_plan
from actors.steps.rounds.exact_averages import AveragingRounds
from actors.steps.rounds.exact_planner import RemainingWork
from orchestrator.testing.stub_crypto import StubCrypto
from sharding.config import AveragingConfig
from tests.worlds.steps.world import step_setup

LOST_SHARE = 0.1
SPEED_CHANGES = 1 / 300
"""The chance that a member reports another speed after a step."""


@dataclass
class RoundCosts:
    """What a round has taken."""

    steps: int = 0
    """Fewer than the interval if its routes have filled their room."""
    shares: dict[str, float] = field(default_factory=dict)
    """Kind of message -> the largest share of the limit that one has taken, in bytes or in entries."""
    closing_s: float = 0.0
    """The leader's processor time from the last microbatch to the encoded proposal, without the members' reports."""
    planning_s: float = 0.0
    """Its time for all plans, and for counting."""


class LongRound:
    """A round in which a tenth of the members is lost, at random steps, and speeds differ and change."""

    def __init__(self, members: int, stages: int, microbatches: int, interval: int, seed: int = 1) -> None:
        self._rng = random.Random(seed)
        voters = sorted(Voter(self._rng.randbytes(32).hex(), 1, f"home-{n:011}", n % stages) for n in range(members))
        committee = tuple(one.peer_id for one in voters[:COMMITTEE_SIZE])
        assignments: dict[str, tuple[int, ...]] = {one.peer_id: (one.stage,) for one in voters}
        known = Decision(5, 2, tuple(voters), 0, assignments=assignments, committee=committee, level=LAST_LEVEL)
        averaging = AveragingConfig(interval, bits=4, growth=0.0)
        setup = step_setup(stages, steps=10**6, num_microbatches=microbatches, averaging=averaging, validate_every=0)
        me = voters[0]
        self.context = StepProtocol(setup, me, (), Traffic, StubCrypto({me.peer_id: b""}, me.peer_id), 0.0).context
        self.context.paxos = PaxosInstance(me.peer_id, 1, known)
        self.context.peers.reachable = set(assignments)
        self._reports = MemberReports(self.context)
        self._reports.reports = {peer: MemberReport(1, 0, {}, self._speed(), True, "same") for peer in assignments}
        self._planner = LocalPlanner(self.context, self._reports)
        lost = self._rng.sample(sorted(assignments.keys() - set(committee)), round(LOST_SHARE * members))
        self._lost_after = {peer: self._rng.randrange(1, interval) for peer in lost}
        self._registry = build_registry()
        self._orders = 0
        self.costs = RoundCosts()

    def _speed(self) -> float:
        return self._rng.uniform(4000, 8000)

    def run(self) -> Decision:
        """Lead the round, and return its commit as another voter decodes it."""
        began = time.process_time()
        progress = self._planner.round
        while True:
            self._planner.reset_double_counts(self._orders + 1)
            while left := self._planner.remaining():
                self._work(left)
            if progress.begun >= progress.length or progress.is_full():
                break
            self._work(self._planner.begin_step())
            self._disturb()
        while left := self._planner.repeats():
            self._work(left)
        self.costs.steps = progress.begun
        self.costs.planning_s = time.process_time() - began
        return self._commit()

    def _work(self, left: RemainingWork) -> None:
        context = self.context
        self._orders += 1
        plan = self._planner.plan(self._orders, left)
        if self._orders == 1 or self._planner.round.place == self._planner.round.length - 1 or left.are_repeats:
            self._measure(cut_plan(context.view, plan)(context.me))
        context.adopt_plan((plan.slot, plan.ballot, plan.number), plan.routes)
        for (purpose, index), route in context.plan.routes.items():
            self._planner.completed(MicrobatchDone(context.step_id, index, purpose, 2.5, route))

    def _disturb(self) -> None:
        begun = self._planner.round.begun
        self.context.peers.reachable -= {peer for peer, step in self._lost_after.items() if step < begun}
        self._reports.forget_unreachable()
        for peer in self._reports.workers():
            if self._rng.random() < SPEED_CHANGES:
                self._reports.speed_changed(peer, self._speed())

    def _commit(self) -> Decision:
        context = self.context
        rounds = AveragingRounds(context, self._reports)
        began = time.process_time()
        order = rounds.begin(self._orders + 1, self.costs.steps)
        cut = cut_averaging(context.view, order)
        parts = {peer: cut(member) for peer in rounds.members if (member := context.view.member(peer))}
        seconds = time.process_time() - began
        ready = {peer: self._measure(self._ready(peer, self._measure(part))) for peer, part in sorted(parts.items())}
        began = time.process_time()
        for peer, report in ready.items():
            rounds.add(peer, report)
        decision = rounds.outcome((), closing=False, step_losses=self._planner.round.losses).decision
        assert decision is not None
        thin = thinned(decision, details=True)
        accept: Accept = self._measure(Accept(decision.slot, 0, thin, ()))
        self.costs.closing_s = seconds + time.process_time() - began
        self.costs.shares["inflated details"] = size_of(decision.details).weight / MAX_BYTES
        self._measure(Decided(thin, Proof(2, 0, dict.fromkeys(range(COMMITTEE_SIZE), bytes(64)))))
        busiest, counted = max(self._reports.counted.counted.items(), key=lambda pair: len(pair[1]))
        report = replace(self._reports.reports[busiest], counted=counted)
        self._measure(ReportUpdate(decision.slot, 0, report := packed_report(context, report)))
        self._measure(Promise(decision.slot, 1, Proposal(0, thin), report))
        return accept.decision

    def _ready(self, peer: str, order: StartAveraging) -> ReadyToCommit:
        packed = PackedWork.of({"": order.work[peer]}, [[""]], order.length, self.context.setup.num_microbatches)
        timeline = StepTimeline(0.1, *("".join(self._rng.choices(states, k=MAX_SLICES)) for states in ("FB.", "sr.")))
        profile = StepProfile(1.0, self._rng.random(), timeline=timeline)
        number = (order.slot, order.ballot, order.number)
        receipt = self._rng.randbytes(64)
        return ReadyToCommit(
            *number, "a" * 32, 1.0, "b" * 32, (), self._speed(), Traffic(), profile, receipt, packed=packed
        )

    def _measure(self, message: Any) -> Any:
        """Note the size of a message, and return it as it arrives."""
        data = self._registry.encode(message)
        kind = type(message).__name__
        share = max(len(data), replace(size_of(message), nbytes=0).weight) / MAX_BYTES
        self.costs.shares[kind] = max(share, self.costs.shares.get(kind, 0.0))
        return self._registry.decode(data)
