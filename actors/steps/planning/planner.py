"""The leader's plans: what is missing in the current step, and who computes it."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from itertools import pairwise

from actors.run_events.planning import CountedTwice, MicrobatchesRepeated
from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.leader_messages import Plan
from actors.steps.consensus.planned_route import PlannedRoute, PlanNumber
from actors.steps.core.shard_jobs import Purpose
from actors.steps.core.step_state import StepContext
from actors.steps.pipeline.messages import MicrobatchDone, MicrobatchLate
from actors.steps.planning.connected_workers import connected
from actors.steps.planning.member_reports import MemberReports
from actors.steps.planning.route_choice import RouteChoice

Key = tuple[Purpose, int]
MAX_DOUBLINGS = 5
"""The timeout of a plan is doubled at most this often."""


@dataclass(frozen=True)
class RemainingWork:
    """Microbatches that are not completed."""

    train: list[int]
    validate: list[int]

    def __bool__(self) -> bool:
        return bool(self.train or self.validate)


class Planner:
    """Plans the microbatches of one slot.

    Args:
        context: shared state.
        member_reports: who works in this slot, and what they have counted.
    """

    def __init__(self, context: StepContext, member_reports: MemberReports) -> None:
        self._context, self._member_reports = context, member_reports
        self._late: Counter[str] = Counter()
        """Worker -> how often a microbatch did not come back from it, since one did."""
        self._finished: dict[Key, PlanNumber] = {}
        """Microbatch -> plan of the newest route on which it was completed."""
        self._stalls = 0
        """Timeouts since the last microbatch was completed."""
        self._validated: dict[int, float] = {}
        self._overdue: set[Key] = set()
        """Microbatches that did not come back in time since the last plan."""
        self.planned = False
        """Whether the last plan is still valid."""

    @property
    def closing(self) -> bool:
        """Whether only the last validation is left."""
        return self._context.step >= self._context.setup.steps

    @property
    def validated(self) -> list[float]:
        """Losses of the validation microbatches, ordered by index."""
        return [self._validated[index] for index in sorted(self._validated)]

    @property
    def timeout_factor(self) -> float:
        """By how much the timeout of the next plan is longer than usual, as a new plan starts the timeouts of all hops
        again."""
        return 2.0 ** min(self._stalls, MAX_DOUBLINGS)

    def remaining(self) -> RemainingWork:
        """Return the microbatches that at least one stage has not completed."""
        setup, step = self._context.setup, self._context.step
        due = setup.validate_every > 0 and (self.closing or step % setup.validate_every == 0)
        validations = range(setup.validation_microbatches if due else 0)
        train = [] if self.closing else self._member_reports.counted.missing(range(setup.num_microbatches))
        return RemainingWork(train, [index for index in validations if index not in self._validated])

    def completed(self, message: MicrobatchDone) -> None:
        """A microbatch was completed."""
        member_reports, route = self._member_reports, message.route
        self._stalls = 0
        for peer in (route.origin, *route.replicas):
            self._late.pop(peer, None)
        self._finished[message.purpose, message.index] = route.plan
        if message.purpose is Purpose.VALIDATE:
            self._validated.setdefault(message.index, message.loss)
        elif not member_reports.resetting.keys() & set(route.replicas):
            member_reports.counted.completed(message.index, message.loss, route.replicas)
            if member_reports.counted.missing([message.index]):
                self.planned = False  # a worker that counted it is excluded

    def late(self, message: MicrobatchLate) -> None:
        """A microbatch did not come back from a participant in time: others get what that one has."""
        if self._context.plan.routes.get((message.purpose, message.index)) == message.route:
            self._late[message.peer] += 1
            self._overdue.add((message.purpose, message.index))
            self.planned = False

    def reset_double_counts(self, number: int) -> None:
        """If replicas have counted the same microbatch, order `number` tells all but one to discard their gradients."""
        context, member_reports = self._context, self._member_reports
        member_reports.counted.workers = frozenset(member_reports.workers())
        for peer in sorted(member_reports.counted.to_reset(lambda peer: self._late[peer])):
            member_reports.resetting[peer] = number
            member_reports.resets += 1
            member_reports.counted.forget(peer)
            self.planned = False
            context.notify(CountedTwice(context.step, context.named(peer)))

    def stalled(self) -> None:
        """No microbatch was completed in time, so all start again, on other routes if possible."""
        self._stalls += 1
        self.planned = False
        for key, route in self._context.plan.routes.items():
            if self._finished.get(key) != route.plan:
                self._late.update({route.origin, *route.replicas})
                self._overdue.add(key)

    def plan(self, number: int, left: RemainingWork) -> Plan:
        """Return the order that gives each remaining microbatch a route. One that is under way keeps its route."""
        context, member_reports = self._context, self._member_reports
        context.speeds.learn({peer: report.tokens_per_s for peer, report in member_reports.reports.items()})
        workers = member_reports.active_workers()
        place = (context.paxos.slot, context.paxos.promised, number)
        routes = self._routes(place, workers, left)
        chosen = {
            index for (purpose, index), route in routes.items() if purpose is Purpose.TRAIN and route.plan == place
        }
        if again := sorted(chosen & member_reports.counted.ever_counted):
            context.notify(MicrobatchesRepeated(context.step, tuple(again)))
        self.planned = True
        self._overdue.clear()
        member_reports.counted.interrupted.clear()
        reset = tuple(sorted(member_reports.resetting))
        return Plan(*place, context.step, context.route_table(routes), tuple(workers), reset)

    def _routes(self, place: PlanNumber, workers: list[str], left: RemainingWork) -> dict[Key, PlannedRoute]:
        context, member_reports, before = self._context, self._member_reports, self._context.plan.routes
        choice = RouteChoice(
            member_reports.by_stage(workers),
            member_reports.origins(),
            {peer: context.speeds.of(peer) for peer in workers},
            member_reports.unreachable,
            self._late,
        )
        keys = [(Purpose.VALIDATE, index) for index in left.validate] + [(Purpose.TRAIN, index) for index in left.train]
        kept = {key: before[key] for key in keys if key in before and self._continues(key, before[key], choice)}
        for route in kept.values():
            choice.take(route.origin, route.replicas)
        return {
            key: kept[key] if key in kept else PlannedRoute(place, *choice.choose(key[1], self._holders(key)))
            for key in keys
        }

    def _continues(self, key: Key, route: PlannedRoute, choice: RouteChoice) -> bool:
        """Whether a microbatch is under way on its route, and can come back."""
        members = (route.origin, *route.replicas)
        able = {peer for stage in choice.stages for peer in stage} - self._member_reports.counted.interrupted
        return (
            key not in self._overdue
            and self._finished.get(key) != route.plan
            and able.issuperset(members)
            and self._context.plan.interrupted.isdisjoint(members)
            and all(connected(one, other, choice.unreachable) for one, other in pairwise(members))
            and not any(
                self._late[peer] and not all(self._late[other] for other in stage)
                for peer, stage in zip(route.replicas, choice.stages, strict=True)
            )
        )

    def _holders(self, key: Key) -> Route:
        """Return the replica of each stage that has counted a microbatch, or may have; empty strings where none has."""
        nothing, before = ("",) * self._context.setup.stages, self._context.plan.routes.get(key)
        if key[0] is Purpose.VALIDATE:
            return nothing
        counted = self._member_reports.counted
        possible = [peer if peer not in counted.interrupted else "" for peer in before.replicas] if before else nothing
        return tuple(known or maybe for known, maybe in zip(counted.holders(key[1]), possible, strict=True))
