"""The leader's planner for exact rounds: finds the microbatches that a step still lacks, and gives each a route.

Begin with `Planner.plan`. Most other methods take note of a fault and clear `planned`, after which `WorkPhase` asks for
a new plan. Two rules shape the routes. A microbatch that is still under way keeps its route. One that starts again
passes through its *holders*, the replicas that have or may have counted it: a replica adds a microbatch only once,
whereas two that both count it cost one of them all its work.

A worker that joins within a step gets a share of the microbatches that still wait at their origins.

A microbatch whose result is overdue gets a new route, and the worker that has held it up counts as *late*: later routes
avoid it. A *straggler* is a worker or link that is found slow before any timeout (`pipeline/stragglers.py`). A *reset*
tells a worker to discard its gradients. After more than `MAX_RESETS` of them, stragglers and slow links are no longer
avoided, so that repeated microbatches reach their holders. `local_steps/planner.py` extends this class to rounds of
several steps.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise
from operator import itemgetter

from actors.run_events.planning import CountedTwice, MicrobatchesRepeated, StragglerAvoided
from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.leader_messages import Plan
from actors.steps.consensus.planned_route import PlannedRoute, PlanNumber, SlowLink
from actors.steps.pipeline.member_reports import MAX_RESETS, MemberReports
from actors.steps.pipeline.messages import MicrobatchDone, MicrobatchLate
from actors.steps.pipeline.stragglers import Segment, Straggler, StragglerWatch, segments
from actors.steps.rounds.inherited_plan import merge_plans
from actors.steps.rounds.planner import Key, RoundPlanner
from actors.steps.shared.faults import Fault
from actors.steps.shared.founders import founders_among
from actors.steps.shared.policies import ValidationPolicy
from actors.steps.shared.reachability import Unreachable, connected
from actors.steps.shared.route_choice import RouteChoice
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.timers import MAX_DOUBLINGS

STRAGGLER_SPEED = 0.25
"""A straggler's speed is taken as this share of the highest that it can have had, until it has measured a new one."""
PLAN_DELAY_S = 0.1
"""The time that is allowed for an origin's report and the next plan together, within a cluster."""


@dataclass(frozen=True)
class RemainingWork:
    """Microbatches that are not completed."""

    train: list[int]
    validate: list[int]
    are_repeats: bool = False
    """Whether a round's complete local steps have lost them. They need not pass the replicas that hold them."""

    def __bool__(self) -> bool:
        return bool(self.train or self.validate)


class Planner(RoundPlanner):
    """Plans one step at a time, and gives a late or lost microbatch another route."""

    def __init__(self, context: StepContext, member_reports: MemberReports) -> None:
        super().__init__(context, member_reports)
        self._late: Counter[str] = Counter()
        """Worker -> how many microbatches have failed to come back from it since the last one that did."""
        self._finished: dict[Key, PlanNumber] = {}
        """Microbatch -> plan of the newest route on which it was completed."""
        self._stalls = 0
        """Timeouts in this slot. Progress does not reset them: a slow link would get copies of microbatches again."""
        self._overdue: set[Key] = set()
        """Microbatches that did not come back in time since the last plan."""
        self._slow_workers: dict[str, float] = {}
        """Stragglers of this step -> tokens/s. They count as late, also if a microbatch comes back from them."""
        self._watch = StragglerWatch[Key](context.setup, context.times.decided_at, {})
        self.straggler: Straggler | None = None
        """The worker or link that all microbatches in flight are waiting for, if there is one."""
        self._open: set[Key] = set()
        """The last plan's microbatches that are not done."""
        self._planned_at: dict[PlanNumber, float] = {}
        """When this leader has made each plan of the step."""

    def adopt_reported(self, reports: Mapping[str, MemberReport]) -> set[Key]:
        """Continue the last leader's plan from the members' reports; return the microbatches that were given up."""
        return merge_plans(self._context, self._context.trust.believed_plans(reports))

    def take_over(self, given_up: Iterable[Key] = (), losses: Sequence[float] = ()) -> None:
        """Begin to plan in a slot. The microbatches in `given_up` are no longer under way, and start again."""
        self._overdue.update(given_up)
        super().take_over(given_up, losses)

    @property
    def timeout_factor(self) -> float:
        """The factor for the next plan's timeout.

        It doubles with each stall, because a new plan restarts the timeouts of all hops.
        """
        return 2.0 ** min(self._stalls, MAX_DOUBLINGS)

    def remaining(self) -> RemainingWork:
        """Return the microbatches that at least one stage has not completed, of one of the steps that have begun."""
        place = self.round.place
        train = [] if self.closing else self.round.unfinished()
        # The last plan is void if `unfinished` has moved the round on to another of its steps.
        self.planned &= place in (-1, self.round.place)
        return RemainingWork(train, self._unvalidated())

    def _unvalidated(self) -> list[int]:
        return [index for index in range(self._validation_count) if index not in self._validated]

    @property
    def _validations(self) -> ValidationPolicy:
        # A microbatch may return after a worker of its plan has been forgotten.
        workers = [peer for stage in self._active for peer in stage if peer in self._member_reports.reports]
        return self._context.trust.validation_policy(self._choose_origins(workers), self._active)

    @property
    def is_under_way(self) -> bool:
        """Whether the last plan is still valid and unfinished, so that the leader only has to wait."""
        return self.planned and bool(self._open)

    def follows_plan(self, peer: str, indices: Iterable[int]) -> bool:
        """Whether a worker has counted these microbatches on their planned routes, and no other. Notes those done."""
        routes = self._context.plan.routes
        counted = self._member_reports.counted
        for index in indices:
            route = routes.get((Purpose.TRAIN, index))
            if route is None or peer not in route.credited or counted.is_doubled(index):
                return False
            if not counted.missing([index]):
                self._open.discard((Purpose.TRAIN, index))
        return True

    def completed(self, message: MicrobatchDone) -> None:
        """Note that a microbatch is back: credit its replicas, clear their lateness, and watch for a straggler."""
        member_reports = self._member_reports
        route = message.route
        is_new = self._finished.get((message.purpose, message.index)) != route.plan
        if is_new and message.purpose is Purpose.TRAIN and route.plan in self._planned_at:
            self._context.trust.microbatch_returned(route.replicas, self._planned_at[route.plan])
        for peer in (route.origin, *route.replicas):
            self._late.pop(peer, None)
        self._finished[message.purpose, message.index] = route.plan
        self.round.completed()
        if message.purpose is Purpose.VALIDATE:
            self._take_validation(message)
        # A result does not count while a replica of its route has yet to confirm a reset.
        elif member_reports.resetting.keys().isdisjoint(route.counting):
            member_reports.counted.completed(message.index, message.loss, route.counting)
            if member_reports.counted.missing([message.index]):
                self.planned = False  # a worker that counted it is excluded
            self._open.discard((Purpose.TRAIN, message.index))
            if member_reports.counted.is_doubled(message.index):
                self._open.clear()
        self.straggler = self._watch.completed(self._context.now, (message.purpose, message.index), self._share_without)

    def _take_validation(self, message: MicrobatchDone) -> None:
        """Note a validation loss. Microbatches that need a second route get it together, once the others are back."""
        self._open.discard((Purpose.VALIDATE, message.index))
        if message.index in self._validated:
            return
        loss = self._validations.add(message.index, message.route, message.loss)
        is_plausible = message.tally.is_plausible(self._context.setup.train.microbatch_size // 2)
        if is_plausible and (loss is None or loss == message.loss):
            self._tallies[message.index] = message.tally
        if loss is not None:
            self._validated[message.index] = loss
            self._report_check()
        # In a run with contributors, a validation loss may count only once a second route has confirmed it.
        is_checked = bool(self._context.decision.contributors)
        if is_checked and self._unvalidated() and all(purpose is Purpose.TRAIN for purpose, _ in self._open):
            self.planned = False

    def _share_without(self, segment: Segment) -> float:
        """Return the share of a stage's speed that remains if a worker or a link is avoided; 0 if it cannot be.

        Avoiding a link costs no speed, but is possible only if both of its ends have other replicas that are not late.
        """
        reports = self._member_reports
        speeds = self._context.speeds
        late = self.lateness
        if reports.resets > MAX_RESETS:
            return 0.0
        other_speeds = []
        for peer in segment:
            stage = self._active[reports.stage_of(peer) or 0]
            other_speeds.append(sum(speeds.of(other) for other in stage if other != peer and other not in late))
        if len(segment) > 1:  # a link
            return float(all(other_speeds))
        return other_speeds[0] / (other_speeds[0] + speeds.of(segment[0]))

    @property
    def lateness(self) -> Counter[str]:
        """Worker -> how often it has held up microbatches."""
        return self._late + Counter(self._slow_workers.keys())

    def avoid_straggler(self) -> None:
        """Give other routes to the microbatches that pass the straggler, if there still is one."""
        context = self._context
        straggler = self.straggler
        if straggler is None:
            return
        seconds = context.now - straggler.since
        match straggler.segment:
            case (sender, receiver):
                avoided = context.speeds.avoided_links(context.step)
                context.speeds.slow_links = (*avoided, SlowLink((sender, receiver), context.step))
            case (worker,):
                # Its speed is at most what it would be if its next microbatch returned right now.
                highest = (straggler.returned + 1) * context.setup.tokens_per_microbatch / seconds
                self._slow_workers[worker] = STRAGGLER_SPEED * highest
                context.trust.enter_fault(worker, Fault.SLOW if straggler.returned else Fault.HOLDS_UP)
        self._overdue.update(key for key, route in context.plan.routes.items() if straggler.segment in segments(route))
        self.planned = False
        names = tuple(map(context.named, straggler.segment))
        context.notify(StragglerAvoided(self.step, names, seconds))

    def late(self, message: MicrobatchLate) -> None:
        """Note that a microbatch is late at a participant, so that the next plan gives its work to others."""
        if self._context.plan.routes.get((message.purpose, message.index)) == message.route:
            if not self.round.excuses(message.peer):
                self._late[message.peer] += 1
                self._context.trust.enter_fault(message.peer, Fault.SLOW)
            self._overdue.add((message.purpose, message.index))
            self.planned = False

    def avoid_link(self, one: str, other: str, key: Key) -> None:
        """Repeat a microbatch without the link on which it was lost, if nothing shows which end is to blame."""
        context = self._context
        route = context.plan.routes.get(key)
        if route is None:
            return
        hops = (route.origin, *route.replicas)
        avoided = context.speeds.avoided_links(context.step)
        for link in pairwise(hops):
            if set(link) == {one, other} and all(known.ends != link for known in avoided):
                context.speeds.slow_links = (*avoided, SlowLink(link, context.step))
        self._overdue.add(key)
        self.planned = False

    def dropped(self, peer: str, key: Key | None, number: int) -> None:
        """Plan again the microbatch `key`, for which a worker's values were not finite, or with None all its work.

        In the second case, order `number` tells the worker to discard its gradients once more. Otherwise, microbatches
        that are still on their way back would be credited to it, and those on their way to it might be counted twice.
        """
        reports = self._member_reports
        if key is not None:
            route = self._context.plan.routes.get(key)
            if route is not None and peer in route.replicas:
                self._overdue.add(key)
                self.planned = False
        elif reports.is_worker(peer):
            reports.resetting[peer] = number
            reports.counted.forget(peer)
            reports.attempts.forget(peer)
            self.planned = False

    def reset_double_counts(self, number: int) -> None:
        """If replicas have counted the same microbatch, order `number` tells all but one to discard their gradients."""
        context = self._context
        member_reports = self._member_reports
        member_reports.counted.workers = frozenset(member_reports.workers())
        late = self.lateness
        for peer in sorted(member_reports.counted.to_reset(lambda peer: late[peer])):
            member_reports.resetting[peer] = number
            member_reports.resets += 1
            member_reports.counted.forget(peer)
            self.planned = False
            context.notify(CountedTwice(self.step, context.named(peer)))

    def stalled(self) -> None:
        """Start all open microbatches again, on other routes if possible, because none was completed in time."""
        self._stalls += 1
        self.planned = False
        excused = self.round.excuses()
        if not excused:
            self._enter_stall()
        for key, route in self._context.plan.routes.items():
            if self._finished.get(key) != route.plan:
                self._late.update(() if excused else {route.origin, *route.replicas})
                self._overdue.add(key)

    def _enter_stall(self) -> None:
        """Blame the origin if all lost microbatches begin at the same one: it has not sent them, or not complained."""
        context = self._context
        origins = {route.origin for key, route in context.plan.routes.items() if key in self._open}
        if len(origins) == 1:
            context.trust.enter_fault(origins.pop(), Fault.SLOW)

    def plan(self, number: int, left: RemainingWork) -> Plan:
        """Return the order that gives each remaining microbatch a route. One that is under way keeps its route."""
        context = self._context
        member_reports = self._member_reports
        claims = {peer: report.tokens_per_s for peer, report in member_reports.reports.items()}
        context.speeds.learn(context.trust.believed_speeds(claims))
        workers = member_reports.active_workers()
        place = (context.paxos.slot, context.paxos.promised, number)
        self._active = member_reports.by_stage(workers)
        routes = self._routes(place, workers, left)
        self._planned_at[place] = context.now
        self._open = set(routes)
        chosen = {
            index for (purpose, index), route in routes.items() if purpose is Purpose.TRAIN and route.plan == place
        }
        repeated = map(context.place, sorted(chosen & member_reports.counted.ever_counted))
        for step, places in groupby(repeated, key=itemgetter(0)):
            context.notify(MicrobatchesRepeated(step, tuple(index for _, index in places)))
        done = self.round.begun * context.setup.num_microbatches - len(left.train)
        self._watch = StragglerWatch(context.setup, context.times.decided_at, routes, done, self.round.begun)
        self.planned = True
        self.straggler = None
        self._overdue.clear()
        member_reports.counted.interrupted.clear()
        reset = tuple(sorted(member_reports.resetting))
        slow = context.speeds.avoided_links(context.step), dict(self._slow_workers)
        table = context.route_table(routes)
        order = Plan(*place, context.step, table, tuple(workers), reset, *slow)
        return replace(order, drops_averages=member_reports.attempts.are_wrong)

    def _routes(self, place: PlanNumber, workers: list[str], left: RemainingWork) -> dict[Key, PlannedRoute]:
        """Return a route for each remaining microbatch: its present one if that can still finish, or else a new one."""
        context = self._context
        member_reports = self._member_reports
        old_routes = self._context.plan.routes
        stages = self._workers_for(left)
        choice = context.mesh.route_choice(
            stages,
            self._choose_origins(workers),
            {peer: context.speeds.of(peer) for peer in workers},
            member_reports.unreachable,
            self.lateness,
            self._slow_links(),
        )
        keys = [(Purpose.VALIDATE, index) for index in left.validate] + [(Purpose.TRAIN, index) for index in left.train]
        able = set(workers) - member_reports.counted.interrupted - context.plan.interrupted
        # Late replicas are avoided, unless all replicas of their stage are late.
        avoided = {peer for stage in stages if (late := choice.late.keys() & stage) != set(stage) for peer in late}
        avoided.update(set(workers).difference(*stages))
        kept = {
            key: route
            for key in keys
            if (route := old_routes.get(key)) is not None
            and bool(route.holders) == left.are_repeats
            and avoided.isdisjoint(route.replicas)
            and self._continues(key, route, able, choice.unreachable)
        }
        queued = self._queued_behind(kept) if self._shares_with_newcomers(workers) else set()
        kept = {key: route for key, route in kept.items() if key not in queued}
        for route in kept.values():
            choice.take(route.origin, route.replicas)

        new = [key for key in keys if key not in kept]
        for key in self._overdue & old_routes.keys():
            if key[0] is Purpose.VALIDATE:
                self._validations.missed(old_routes[key])
        chosen = self._new_routes(place, choice, new, left, queued)
        return {key: kept[key] if key in kept else chosen[key] for key in keys}

    def _workers_for(self, left: RemainingWork) -> list[list[str]]:
        """Return the workers of each stage that may get these microbatches."""
        return self._active

    def _new_routes(
        self, place: PlanNumber, choice: RouteChoice, keys: list[Key], left: RemainingWork, queued: set[Key]
    ) -> dict[Key, PlannedRoute]:
        """Return routes through the holders of these microbatches. Those that are still `queued` have none."""
        nobody = ("",) * self._context.setup.stages
        holders = {key: nobody if key in queued else self._holders(key) for key in keys}
        return {key: PlannedRoute(place, *choice.choose(key[1], holders[key])) for key in keys}

    def _shares_with_newcomers(self, workers: list[str]) -> bool:
        """Whether a worker has come since the last plan, and gets a share of the step under way.

        The leader has to know how far each origin is. So this applies only in a run that a driver supervises on one
        cluster, in which origins report at once and nobody was reset.
        """
        context = self._context
        is_up_to_date = context.setup.is_supervised and not context.mesh.rules.report_delay
        return not self._member_reports.resets and is_up_to_date and not context.plan.workers.issuperset(workers)

    def _queued_behind(self, routes: Mapping[Key, PlannedRoute]) -> set[Key]:
        """Return the training microbatches that their origins will not have started when the next plan reaches them.

        An origin starts them in their order, and has `max_in_flight` under way. Should it be ahead after all, a
        microbatch is counted twice, and `reset_double_counts` repairs that.
        """
        context = self._context
        setup = context.setup
        ahead = Counter[str]()
        queued = set()
        for key, route in routes.items():
            done_meanwhile = int(PLAN_DELAY_S * context.speeds.of(route.origin) / setup.tokens_per_microbatch)
            has_begun = ahead[route.origin] < setup.max_in_flight + done_meanwhile
            ahead[route.origin] += 1
            if key[0] is Purpose.TRAIN and not has_begun and not any(self._member_reports.counted.holders(key[1])):
                queued.add(key)
        return queued

    def _choose_origins(self, workers: list[str]) -> list[str]:
        """Return the workers that may be origins.

        An origin reports the loss. So the run's last validation uses founders, rather than rest on a stranger's word.
        """
        reports = self._member_reports
        origins = reports.origins()
        if not self.closing:
            return origins
        readers = [peer for peer in workers if reports.reports[peer].data_ok]
        return founders_among(self._context, origins) or founders_among(self._context, readers) or origins

    def _slow_links(self) -> dict[str, set[str]]:
        """Return the links to avoid. After many resets, repeated microbatches must reach those that have them."""
        context = self._context
        links = dict[str, set[str]]()
        if self._member_reports.resets > MAX_RESETS:
            return links
        for link in context.speeds.avoided_links(context.step):
            links.setdefault(link.ends[0], set()).add(link.ends[1])
        return links

    def _continues(self, key: Key, route: PlannedRoute, able: set[str], unreachable: Unreachable) -> bool:
        """Whether a microbatch is under way on its route, and can come back."""
        members = (route.origin, *route.replicas)
        return (
            key not in self._overdue
            and self._finished.get(key) != route.plan
            and able.issuperset((*members, *route.counting))
            and self._member_reports.reports[route.origin].data_ok
            and all(connected(sender, receiver, unreachable) for sender, receiver in pairwise(members))
        )

    def _holders(self, key: Key) -> Route:
        """Return the replica of each stage that has counted a microbatch, or may have; empty strings where none has."""
        if key[0] is Purpose.VALIDATE:
            return self._validations.wanted(key[1]) or ("",) * self._context.setup.stages
        holders = zip(self._member_reports.counted.holders(key[1]), self._possible_holders(key), strict=True)
        return tuple(known or possible for known, possible in holders)

    def _possible_holders(self, key: Key) -> Route:
        """Return the replicas that may have counted a training microbatch on its last route."""
        before = self._context.plan.routes.get(key)
        if before is None:
            return ("",) * self._context.setup.stages
        interrupted = self._member_reports.counted.interrupted
        return tuple("" if peer in interrupted else peer for peer in before.credited)
