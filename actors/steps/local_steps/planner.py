"""What the leader's planner adds for a round of local steps.

*Repeats* are the microbatches of a round's earlier local steps that were lost with a member.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import groupby

from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.leader_messages import Plan
from actors.steps.consensus.planned_route import PlannedRoute, PlanNumber
from actors.steps.local_steps.progress import LocalProgress
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.rounds.exact_planner import Planner, RemainingWork
from actors.steps.rounds.planner import Key, RoundPlanner
from actors.steps.shared.reachability import find_route
from actors.steps.shared.round_lengths import is_due
from actors.steps.shared.route_choice import RouteChoice
from actors.steps.shared.step_state import StepContext

FEW_REPEATS = 16
"""This many repeats fit any plan. Beyond that, a plan has half as many as a step has microbatches, because their rows
are twice as long."""


class LocalRoundPlanner(RoundPlanner):
    """Follows a round of several steps, exact or flowing. Its validation has the weights with which it begins."""

    round: LocalProgress

    def __init__(self, context: StepContext, member_reports: MemberReports) -> None:
        super().__init__(context, member_reports)
        self.round = LocalProgress(context, member_reports)

    @property
    def unannounced_losses(self) -> tuple[float, ...]:
        """See `StartAveraging.validated`. A round of one step has no second plan that could announce them."""
        return () if self._context.plan.validated else tuple(self._losses())

    def _is_validation_scheduled(self) -> bool:
        setup = self._context.setup
        return is_due(
            setup.train.validate_every, setup.codec_steps.updates_before(self._context.step), self.round.length
        )

    def take_over(self, given_up: Iterable[Key] = (), losses: Sequence[float] = ()) -> None:
        """Continue with what the newest plan says about the round."""
        super().take_over(given_up, losses)
        self.round.take_over(losses)
        self._validated = dict(enumerate(self._context.plan.validated))


class LocalPlanner(LocalRoundPlanner, Planner):
    """Plans the steps of an exact round one after the other, and at last its repeats."""

    def begin_step(self) -> RemainingWork:
        """Turn to the next step of the round. Those that were late get work again, as they do after a commit."""
        for worker, tokens_per_s in self._slow_workers.items():
            self._member_reports.speed_changed(worker, tokens_per_s)
        self._late.clear()
        self._slow_workers.clear()
        self._finished.clear()
        self._planned_at.clear()
        self._stalls = 0
        self.planned = False
        return RemainingWork(self.round.begin_step(), [])

    def repeats(self) -> RemainingWork:
        """Return as many of the microbatches that complete steps have lost as a plan can have."""
        most = max(FEW_REPEATS, self._context.setup.num_microbatches // 2)
        lost = self.round.lost(most)
        routes = self._context.plan.routes
        # They come first, since only the plan remembers who may have counted them.
        begun = self._member_reports.counted.missing(index for (_, index), route in routes.items() if route.holders)
        self.planned &= bool(begun) or not lost
        return RemainingWork(list(dict.fromkeys((*begun, *lost)))[:most] if lost else [], [], are_repeats=bool(lost))

    def _unvalidated(self) -> list[int]:
        count = self._validation_count
        if len(self._validated) < count:
            # Members may have answered late. They have taken inner steps since, so they could not validate again.
            losses = self._context.trust.announced_losses(self._member_reports.reports, self._context.step)
            if len(losses) == count:
                self._validated = dict(enumerate(losses))
        return super()._unvalidated()

    @property
    def is_under_way(self) -> bool:
        """Not while the validation is open, because a member's report may bring what the plan waits for."""
        return super().is_under_way and len(self._validated) >= self._validation_count

    def plan(self, number: int, left: RemainingWork) -> Plan:
        """Return the order, with all that a later leader has to know about the round."""
        context = self._context
        opens_round = not (context.plan.routes or self._member_reports.counted.ever_counted)
        order = super().plan(number, left)
        validated = () if left.validate else tuple(self._losses())
        table = replace(order.routes, losses=tuple(self.round.losses), validated=validated)
        if left.are_repeats:
            table = replace(table, first=(self.round.begun - 1) * context.setup.num_microbatches)
        return replace(order, routes=table, opens_round=opens_round)

    def _shares_with_newcomers(self, workers: list[str]) -> bool:
        """A newcomer waits for the next step, since a microbatch that is counted twice costs a replica its round."""
        return False

    def _possible_holders(self, key: Key) -> Route:
        """A replica that was interrupted may still have the microbatch, and would lose its round by a double count."""
        counted = self._member_reports.counted
        before = self._context.plan.routes.get(key)
        former = [peer for peer, indices in counted.formerly.items() if key[1] in indices]
        able = [peer for peer in (*former, *(before.credited if before else ())) if peer in counted.workers]
        return tuple(peers[-1] if peers else "" for peers in self._member_reports.by_stage(able))

    def _workers_for(self, left: RemainingWork) -> list[list[str]]:
        return self._averaging_workers() if left.are_repeats else super()._workers_for(left)

    def _new_routes(
        self, place: PlanNumber, choice: RouteChoice, keys: list[Key], left: RemainingWork, queued: set[Key]
    ) -> dict[Key, PlannedRoute]:
        if left.are_repeats:
            return self._shared_routes(place, choice, keys)
        return super()._new_routes(place, choice, keys, left, queued)

    def _shared_routes(self, place: PlanNumber, choice: RouteChoice, keys: list[Key]) -> dict[Key, PlannedRoute]:
        """Return routes for repeats. They go to the lanes in turn, although a lost member's are all of one lane."""
        routes = {}
        for turn, (_, series) in enumerate(groupby(keys, lambda key: self.round.series_of(key[1]))):
            before: Route = ("",) * self._context.setup.stages
            for key in series:
                known = self._member_reports.counted.holders(key[1])
                wanted = zip(known, self._holders(key), before, strict=True)
                origin, before = choice.choose(turn, tuple("" if has else may or last for has, may, last in wanted))
                holders = tuple(has or new for has, new in zip(known, before, strict=True))
                routes[key] = PlannedRoute(place, origin, before, holders)
        return routes

    def _averaging_workers(self) -> list[list[str]]:
        """Return the workers of each stage without those whose work would make it begin its average anew."""
        reports = self._member_reports
        stages = [
            taking_part if set(taking_part := reports.attempts.taking_part(stage)) - self.lateness.keys() else stage
            for stage in self._active
        ]
        return stages if find_route(stages, reports.unreachable) else self._active
