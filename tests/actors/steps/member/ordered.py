"""The parts of a participant that follow the leader's orders, and such orders."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from actors.steps.consensus.commit_record import Traffic
from actors.steps.consensus.leader_messages import Heartbeat, Plan, ReportUpdate, StartAveraging
from actors.steps.consensus.planned_route import RouteTable
from actors.steps.dispatcher import Dispatcher
from actors.steps.member.leader import Leader
from actors.steps.member.leader_election import LeaderElection
from actors.steps.member.plan_follower import PlanFollower
from actors.steps.member.quorum import Quorum
from actors.steps.member.self_report import SelfReport
from actors.steps.pipeline.microbatch_origin import MicrobatchOrigin
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.rounds.replica_round import ReplicaRound
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared.events import GradientExported
from tests.actors.steps.support.parts import PLAN, STEP, context, mail, vector

SLOT, LEADER = 9, "s1b"
EXPORTED = GradientExported(STEP, 1, vector(1, 2), frozenset({4}))
TRAFFIC = Traffic({0: 7}, 8, 9)


class Follower:
    """The parts of one participant that follow orders, s1a by default. `counted`: microbatches that it has counted."""

    def __init__(self, *counted: int, me: str = "s1a", **changes: Any) -> None:
        self.context = context(me, leader=LEADER, **changes)
        self.worker, self.origin, self.averaging = (
            StageWorker(self.context),
            MicrobatchOrigin(self.context),
            ReplicaRound(self.context),
        )
        self.self_report = SelfReport(self.context, self.worker)
        self.resigned: list[bool] = []
        leader = Leader(self.context, CheckpointSaver(self.context))
        election = LeaderElection(self.context, leader, Quorum(self.context))
        election.replace_leader = lambda: self.resigned.append(True)  # type: ignore[method-assign]
        self.orders = PlanFollower(
            self.context,
            self.worker,
            self.origin,
            self.averaging,
            self.self_report,
            election,
            lambda: TRAFFIC,
        )
        self.dispatcher = Dispatcher(self.context, (self.orders, self.averaging))
        self.worker.counted = dict.fromkeys(counted, 0.5)
        self.context.plan.last_order = PLAN

    def follow(self, order: Plan | StartAveraging | Heartbeat) -> None:
        self.orders.follow(LEADER, order)

    @property
    def told(self) -> int:
        """Number of reports to the leader."""
        return len([to for to, _ in mail(self.context, ReportUpdate) if to == LEADER])


def plan(number: int = 2, **fields: Any) -> Plan:
    workers = ("s0a", "s0b", "s1a", "s1b")
    return replace(Plan(SLOT, 0, number, STEP, RouteTable(), workers, ()), **fields)


def average(*counted: int, number: int = 2, **fields: Any) -> StartAveraging:
    return replace(StartAveraging(SLOT, 0, number, STEP, {1: ("s1a",)}, {"s1a": counted}), **fields)
