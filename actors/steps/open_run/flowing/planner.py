"""The leader's plans in a flowing round: which microbatches are released next, and which are given up.

Each training microbatch gets one route, shortly before it is needed, through the replicas with the shortest queues. So
work goes where work comes back from. Microbatches of at most two steps are under way.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import cached_property, partial
from itertools import pairwise

from actors.steps.consensus.bitmaps import to_bitmap
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.flow_orders import FlowState
from actors.steps.consensus.leader_messages import Plan
from actors.steps.consensus.packed_work import added_bytes
from actors.steps.consensus.planned_route import PlannedRoute, PlanNumber
from actors.steps.local_steps.planner import LocalRoundPlanner
from actors.steps.local_steps.progress import FULL, SURELY_FITS
from actors.steps.open_run.flowing.blame import Blame
from actors.steps.open_run.flowing.events import ValidationSkipped
from actors.steps.open_run.flowing.memory import Flight, FlowMemory
from actors.steps.open_run.trust.roles import is_holder
from actors.steps.open_run.trust.speeds import learn_speeds, note_trip
from actors.steps.open_run.trust.validations import Validations
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.pipeline.messages import MicrobatchDone
from actors.steps.pipeline.schedules import HOLDER_IN_FLIGHT
from actors.steps.rounds.planner import Key
from actors.steps.shared.carried_speeds import memory_limits, stage_time, trip_times
from actors.steps.shared.faults import Fault
from actors.steps.shared.founders import founders_among
from actors.steps.shared.reachability import connected, find_route
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext

QUEUED = 1.5
"""Origins are given this many times what they may have in flight, so that they never wait for a plan. With more, a
lost member takes more microbatches with it."""
USUAL_TRIP = 1.15
"""Where memory bounds the work in flight, a trip takes this many times the quickest. Measured in virtual time."""
REFILL = 0.25
"""The share of that which is released at once. Smaller batches follow speeds sooner, and need more plans."""
GATHERED_REFILL = 0.125
"""The same where results are gathered. They come in waves, and large batches would add to those."""
IDLE = 0.35
"""With less than this share under way, cards begin to wait."""
QUIET = 10.0
"""While a microbatch has returned within this many usual gaps, the rest is merely queued at the slowest stage."""
LEAD = 0.5
WARY_STEPS = 3
"""A replica that waits for a late microbatch puts two steps into one inner step, and learns half as much. So for this
many steps after a drop, only `LEAD` of the next step is released ahead, or what fills the pipeline. That costs time."""
HOLDER_TIMEOUTS = 3
"""A round ends when holders have computed a small stage for this many minimum timeouts. They could need days for the
rest of it, and only between rounds can one of the lab's cards take their place."""
USUAL_TRIES = 2
MOST_TRIES = 8
"""Inner steps wait for a validation, which a contributor can withhold. So a microbatch of it goes to one replica after
the other once it has failed on its usual route, and in the end the validation is left to the next round."""
HEADROOM = 1.25
LEAST_USE = 0.15
"""The lab's cards fill a stage up to `HEADROOM` times the slowest one, but use this share of their speed at least."""


class FlowPlanner(LocalRoundPlanner):
    """Plans one slot of a flowing round. What outlasts the slot is in `memory`.

    `review` has to be called after each change of the workers, before anything is planned.
    """

    def __init__(self, context: StepContext, member_reports: MemberReports, memory: FlowMemory) -> None:
        super().__init__(context, member_reports)
        self.memory = memory
        self._origins: list[str] = []
        self._can_work = False
        self._lacks_logs = False
        self._lead = math.ceil(LEAD * context.setup.num_microbatches)
        self._landed_at = -math.inf
        self._computing_holders = 0
        """The holders of a stage that has nobody else; 0 if each stage has cards."""
        self._most_wait = False
        """Whether most cards of a stage wait for the next round, as after an outage of the lab's link."""

    # Who works

    def review(self) -> None:
        """Continue the round of the newest plan with the present workers, and drop what cannot come back."""
        context = self._context
        reports = self._member_reports
        if context.plan.flow is not None and self.memory.led.last_plan < context.plan.last_plan:
            self._succeed(context.plan.flow)
        led = self.memory.led
        self._validated = led.validated
        self.round.losses = led.losses
        self.round.begun = max(1, -(-led.released // context.setup.num_microbatches))
        able = [peer for peer in self._computing() if peer not in self.memory.ledger.out]
        unreachable = reports.unreachable
        self._active = [self._preferred(stage) for stage in reports.by_stage(able)]
        if not find_route(self._active, unreachable):
            self._active = reports.by_stage(able)
        readers = [peer for peer in able if reports.reports[peer].data_ok]
        self._origins = [peer for peer in self._active[0] if peer in readers] or self._preferred(readers)
        self._can_work = bool(self._origins and find_route(self._active, unreachable))
        self._review_cards()
        present = set(able)
        is_cut = any(unreachable.values())
        for key, flight in list(led.flights.items()):
            hops = (flight.route.origin, *flight.route.replicas)
            is_lost = not (present.issuperset(hops) and reports.reports[hops[0]].data_ok)
            if is_lost or (is_cut and not all(connected(*link, unreachable) for link in pairwise(hops))):
                del led.flights[key]
                self.planned = False

    def _computing(self) -> list[str]:
        """Return the workers without the holders of large stages. Such a stage ends its round when it has no card."""
        context = self._context
        reports = self._member_reports
        large = context.setup.large_stages
        return [
            peer for peer in reports.workers() if not (is_holder(context, peer) and reports.stage_of(peer) in large)
        ]

    def stages_without_cards(self) -> list[int]:
        """Return the large stages for which not even a new round would have anybody to compute."""
        stages = self._member_reports.by_stage(self._computing()) if self._context.setup.large_stages else []
        return [stage for stage, peers in enumerate(stages) if not peers]

    def _review_cards(self) -> None:
        context = self._context
        memory = self.memory
        reports = self._member_reports
        cards = [sum(not is_holder(context, peer) for peer in replicas) for replicas in self._active]
        holders = [len(replicas) for replicas, count in zip(self._active, cards, strict=True) if not count]
        self._computing_holders = min(holders, default=0)
        memory.led.holders_since = min(memory.led.holders_since, context.now) if holders else math.inf
        returned = filter(reports.is_worker, memory.ledger.out.difference(context.decision.spares))
        waiting = Counter(reports.stage_of(peer) for peer in returned if memory.standings.cause(peer) is None)
        self._most_wait = any(waiting[stage] > count for stage, count in enumerate(cards))

    def adopt_reported(self, reports: Mapping[str, MemberReport]) -> set[Key]:
        """Only founders are believed. Of equal plans the first is taken, and only voters have whole ones."""
        context = self._context
        ours = (context.paxos.slot, context.paxos.promised)
        believed = sorted(founders_among(context, reports), key=lambda peer: not context.view.has_vote(peer))
        held = [reports[peer] for peer in believed if reports[peer].routes.flow is not None]
        earlier = [report for report in held if report.last_plan[:2] < ours]
        if earlier:
            newest = max(earlier, key=lambda report: report.last_plan)
            context.adopt_plan(newest.last_plan, newest.routes)
        return set()

    def _succeed(self, flow: FlowState) -> None:
        """Take over from another leader."""
        context = self._context
        context.faults.excuse_round()
        self.memory.plan_adopted()
        self.memory.review_uplinks()
        self.memory.pace.inherit(self.memory.step_s)
        led = self.memory.led
        led.last_plan = context.plan.last_plan
        led.released = flow.released
        led.flights = {
            key: Flight(context.plan.routes[key], context.now, is_inherited=True) for key in sorted(context.plan.routes)
        }
        led.validated = dict(enumerate(context.plan.validated))
        led.losses = list(context.plan.losses)
        led.ended_steps = len(led.losses)
        led.drained_at = context.now if flow.is_over else None
        for average in led.averages.values():
            average.is_broken = True
        self._lacks_logs = True

    def _preferred(self, peers: list[str]) -> list[str]:
        """Return those who should work. Holders are the last resort, but for those who are suspended for bad work."""
        spares = self._context.decision.spares

        def rank(peer: str) -> int:
            cause = self.memory.standings.cause(peer)
            if cause is None:
                return 2 if peer in spares else 0
            return 3 if peer in self._context.decision.contributors and cause is not Fault.THIN else 1

        best = min(map(rank, peers), default=0)
        return [peer for peer in peers if rank(peer) == best]

    # How far the round is

    @property
    def _front(self) -> int:
        """The place of the earliest step that is not over."""
        led = self.memory.led
        oldest = next((index for purpose, index in led.flights if purpose is Purpose.TRAIN), led.released)
        return oldest // self._context.setup.num_microbatches

    @cached_property
    def _length(self) -> int:
        return self.round.length

    @cached_property
    def _record_room(self) -> float:
        context = self._context
        return FULL * context.shape.room_for_work(member.name for member in context.view.members)

    @property
    def _end(self) -> int:
        """The number of microbatches with which the round ends."""
        context = self._context
        led = self.memory.led
        lacks_cards = self._most_wait or context.now > led.holders_since + HOLDER_TIMEOUTS * context.setup.min_timeout_s
        if led.drained_at is not None or not self._can_work or lacks_cards:
            return led.released
        ends_early = context.peers.stopping or led.record_bytes > self._record_room
        return (self.round.begun if ends_early else self._length) * context.setup.num_microbatches

    @property
    def _limit(self) -> int:
        """The number of microbatches that may be released by now. Inner steps wait for a validation."""
        size = self._context.setup.num_microbatches
        lead = self._lead if self._is_wary else size
        return min(self._end, size if self._unvalidated() else (self._front + 1) * size + lead)

    @property
    def _is_wary(self) -> bool:
        return 0 <= self._context.step + self._front - self.memory.late_step <= WARY_STEPS

    def _lead_for(self, speeds: dict[str, float]) -> int:
        """Return the microbatches of the lead. More than the slowest stage can take would only queue there."""
        setup = self._context.setup
        rates = [sum(speeds[peer] for peer in replicas) for replicas in self._active]
        needed = setup.max_in_flight * len(self._active[0]) * min(rates) / rates[0]
        return math.ceil(min(setup.num_microbatches, max(LEAD * setup.num_microbatches, needed)))

    def _unvalidated(self) -> list[int]:
        """Once the second step has begun, replicas no longer have the common weights that a validation needs."""
        led = self.memory.led
        if not self._can_work or led.drained_at is not None or led.released > self._context.setup.num_microbatches:
            return []
        if led.skips_validation:
            return []
        return [index for index in range(self._validation_count) if index not in self._validated]

    @property
    def _validations(self) -> Validations:
        return Validations(self._context, self._origins, self._active)

    @property
    def _blame(self) -> Blame:
        return Blame(self._context, self.memory, self._member_reports, self._validations)

    @cached_property
    def _validates(self) -> bool:
        return self.memory.owes_validation or super()._validates

    def _skip_failed_validation(self) -> None:
        led = self.memory.led
        failed = (index for index in self._unvalidated() if (Purpose.VALIDATE, index) not in led.flights)
        # The next round has far more cards to choose from. And training tries all homes at once, a validation only one.
        most_tries = 1 if self._most_wait or led.has_stalled else MOST_TRIES
        if any(led.validation_tries[index] >= most_tries for index in failed):
            led.skips_validation = True
            led.flights = {key: flight for key, flight in led.flights.items() if key[0] is Purpose.TRAIN}
            self._context.notify(ValidationSkipped(self._context.step))

    @property
    def validated(self) -> list[float]:
        """The losses of the validation; none if the round had to end before it was complete."""
        return super().validated if len(self._validated) == self._validation_count else []

    @cached_property
    def _most_rows(self) -> int:
        context = self._context
        size = context.setup.num_microbatches
        doubled = replace(context.shape, microbatches=2 * size, interval=1)
        return 2 * size if doubled.can_begin(len(context.view.members)) else size

    @property
    def _window(self) -> int:
        window = min(self._most_rows, math.ceil(QUEUED * self._context.setup.max_in_flight) * len(self._origins))
        window = min(window, self.memory.window or window)
        return min(window, HOLDER_IN_FLIGHT * self._computing_holders or window)

    @property
    def _allows_for_gathering(self) -> bool:
        """In a large mesh, the origins and the last stage gather their results for a heartbeat."""
        return self._context.mesh.rules.report_delay > 0

    def _due(self) -> list[Key]:
        """Return the microbatches to release now."""
        led = self.memory.led
        keys = [(Purpose.VALIDATE, index) for index in self._unvalidated()]
        keys = [key for key in keys if key not in led.flights]
        room = self._window - len(led.flights)
        allowed = self._limit - led.released
        refill = GATHERED_REFILL if self._allows_for_gathering else REFILL
        if not self.planned or room >= min(allowed, refill * self._window):
            keys += [(Purpose.TRAIN, index) for index in range(led.released, led.released + min(room, allowed))]
        return keys

    @property
    def needs_plan(self) -> bool:
        """Whether members have to hear of new or dropped microbatches."""
        return not self.planned or bool(self._due())

    @property
    def is_drained(self) -> bool:
        """Whether nothing is under way, and nothing more will be."""
        led = self.memory.led
        return not led.flights and led.released >= self._end and not self._unvalidated()

    def drain(self) -> None:
        """End the round's work. What its last step has not released counts as dropped."""
        led = self.memory.led
        led.drained_at = self._context.now
        led.released = self.round.begun * self._context.setup.num_microbatches
        self.planned = False
        self._blame.leave_out_laggards(self._context.step + self.round.begun)

    # What comes back

    def returned(self, sender: str, message: MicrobatchDone) -> None:
        """An origin has its microbatch back, or the last stage has validated one."""
        flights = self.memory.led.flights
        key = (message.purpose, message.index)
        if key not in flights or flights[key].route != message.route:
            return
        if message.purpose is Purpose.TRAIN:
            flights[key].has_returned = True
            self.land([message.index])
        elif sender == message.route.replicas[-1]:
            del flights[key]
            loss = self._validations.add(message.index, message.route, message.loss)
            if loss is None:
                self.memory.led.validation_tries[message.index] = 0
                return
            self._validated = self.memory.led.validated
            self._validated[message.index] = loss
            self._report_check()
            self.planned &= bool(self._unvalidated())

    def land(self, indices: Collection[int]) -> None:
        """Note which of these microbatches are done. An origin's word alone would let it draw all work to itself."""
        context = self._context
        memory = self.memory
        for index in indices:
            flight = memory.led.flights.get((Purpose.TRAIN, index))
            if flight is not None and flight.has_returned and index in memory.ledger.losses:
                del memory.led.flights[Purpose.TRAIN, index]
                memory.led.done.add(index)
                self._landed_at = context.now
                if not (flight.is_inherited or flight.is_excused):
                    memory.pace.returned(context.now - flight.released_at, context.setup)
                    note_trip(context, flight.route.replicas, flight.released_at)
                memory.standings.delivered((flight.route.origin, *flight.route.replicas))

    def dropped(self, peer: str, key: Key | None, number: int) -> None:
        """Give up a microbatch that a worker has spoilt. That a worker has lost all its work is in its own log."""
        flights = self.memory.led.flights
        if key is not None and key in flights and peer in flights[key].route.replicas:
            self.memory.led.spoilt.append((key[1], flights.pop(key).route.replicas))
            self.planned = False
            self._blame.for_spoilt()

    def excuse_outage(self) -> None:
        """The leader's link was in doubt: drop what was lost with it, and let all other deadlines begin anew."""
        context = self._context
        led = self.memory.led
        cut_off = context.plan.interrupted
        for key, flight in list(led.flights.items()):
            flight.released_at = context.now
            flight.is_excused = True
            if not cut_off.isdisjoint(flight.route.replicas):
                del led.flights[key]
        for average in led.averages.values():
            average.accusations.clear()
            average.is_broken |= not cut_off.isdisjoint(average.counts)
        led.founders_ready_at = None
        if led.drained_at is not None and not led.is_settled:
            led.drained_at = context.now
        self._lacks_logs = True

    def drop_late(self) -> None:
        """Give up the microbatches that have missed their deadline, and give less work to who has held them up."""
        context = self._context
        memory = self.memory
        led = memory.led
        late = self._late_keys()
        if not late:
            return
        step = context.step + self._front
        are_many = self._front_step()[1] > 0.5
        flights = {key: led.flights.pop(key) for key in late}
        if are_many:
            self._doubt_pace(flights)
        for (purpose, index), flight in flights.items():
            if purpose is Purpose.VALIDATE and not flight.is_excused:
                self._validations.missed(flight.route)
                if led.validation_tries[index] > USUAL_TRIES and led.done:  # else the whole pipeline may stand still
                    self._validations.keeps_failing(led.validation_tries[index])
        memory.late_step = step
        self._blame.for_late(flights, step, are_many=are_many)
        self.planned = False
        self.review()

    def _doubt_pace(self, late: Mapping[Key, Flight]) -> None:
        """Most of a step has missed its deadline, or only a validation was left of it."""
        memory = self.memory
        routes = [flight.route.replicas for (purpose, _), flight in late.items() if purpose is Purpose.TRAIN]
        if routes:
            memory.led.has_stalled |= not self._context.decision.contributors.intersection(*routes)
        # Each try of a validation would double the next one's wait. That is worth it only if it cannot be put off: in
        # the closing step, which does not train, and in the round that it was left to.
        if routes or memory.owes_validation or not memory.led.released:
            memory.pace.missed()

    def _front_step(self) -> tuple[range, float]:
        """Return the released microbatches of the earliest open step, and the share of them that is under way."""
        led = self.memory.led
        size = self._context.setup.num_microbatches
        step = range(self._front * size, min(led.released, (self._front + 1) * size))
        if not step:  # only a validation is left
            return step, 1.0
        return step, sum((Purpose.TRAIN, index) in led.flights for index in step) / len(step)

    def _late_keys(self) -> list[Key]:
        context = self._context
        setup = context.setup
        led = self.memory.led
        step, missing = self._front_step()
        is_idle = led.released >= self._limit and len(led.flights) <= math.ceil(IDLE * self._window)
        is_idle &= (context.now - self._landed_at) * self._window >= QUIET * self.memory.pace.usual_s
        patience = partial(self.memory.pace.patience_s, setup, are_many=missing > 0.5)
        front_s = patience(is_idle=is_idle)
        others_s = patience(is_idle=False)  # nobody waits for the next step yet
        late = []
        for key, flight in led.flights.items():
            age = context.now - flight.released_at
            patience_s = front_s if key[1] in step else others_s
            if age <= patience_s:
                break
            if age <= patience_s + flight.extra_s:
                continue
            # Founders are worth a wait: a hiccup of the lab's machines should drop nothing.
            hops = (flight.route.origin, *flight.route.replicas)
            if age > setup.min_timeout_s or not context.decision.contributors.isdisjoint(hops):
                late.append(key)
        return late

    def _end_steps(self) -> None:
        """Note what follows from the steps that are over."""
        context = self._context
        memory = self.memory
        led = memory.led
        front = self._front
        led.losses += memory.ledger.step_losses(range(len(led.losses), front))
        for place in range(led.ended_steps, front):
            memory.standings.end_step()
            if context.setup.stages * context.most_microbatches > SURELY_FITS:
                led.record_bytes += self._packed_bytes(place)
        led.ended_steps = max(led.ended_steps, front)

    def _packed_bytes(self, place: int) -> int:
        setup = self._context.setup
        size = setup.num_microbatches
        numbers = {peer: number for stage in self._active for number, peer in enumerate(stage, 1)}
        indices = range(max(0, place - 1) * size, (place + 1) * size)
        routes = (self.memory.ledger.routes.get(index, ("",) * setup.stages) for index in indices)
        rows = [[numbers.get(peer, 0) for peer in route] for route in routes]
        return added_bytes([rows[start : start + size] for start in range(0, len(rows), size)])

    # Plans

    def next_plan(self, number: int, wants_log: Collection[str] = (), wants_report: Collection[str] = ()) -> Plan:
        """Release what is due, and return the order with all microbatches that are under way."""
        context = self._context
        memory = self.memory
        place = (context.paxos.slot, context.paxos.promised, number)
        opens = memory.led.last_plan == (0, 0, 0)
        if opens:
            memory.open(place)
            memory.led.last_plan = place
            memory.review_uplinks()
            self.review()
        led = memory.led
        self._skip_failed_validation()
        self._end_steps()
        self._release(place, self._due())
        led.last_plan = place
        workers = self._member_reports.workers()
        asked = (workers if self._lacks_logs else wants_log, wants_report)
        bitmaps = (to_bitmap(context.view.route_indices(tuple(peers))) for peers in asked)
        self._lacks_logs = False
        self.planned = True
        table = replace(
            context.route_table({key: flight.route for key, flight in led.flights.items()}),
            losses=tuple(led.losses),
            validated=tuple(self._losses()) if len(self._validated) == self._validation_count else (),
            first=min(self._front, self.round.begun - 1) * context.setup.num_microbatches,
            validates=bool(self._unvalidated()),
            flow=FlowState(memory.ledger.opening, led.released, led.drained_at is not None, *bitmaps),
        )
        return Plan(*place, context.step, table, tuple(workers), (), opens_round=opens)

    def _release(self, place: PlanNumber, keys: list[Key]) -> None:
        context = self._context
        reports = self._member_reports
        led = self.memory.led
        if not keys:
            return
        learn_speeds(context, {peer: report.tokens_per_s for peer, report in reports.reports.items()})
        speeds: dict[str, float] = {}
        for peers in (self._origins, *self._active):
            speeds |= self.memory.standings.speeds(peers)
        times = [stage_time([speeds[peer] for peer in replicas]) for replicas in self._active]
        self._lead = self._lead_for(speeds)
        self._note_transit(times)
        self.memory.window = self._window_for(speeds, times)
        extra_s = self._extra_times(times)
        for replicas, limit in zip(
            self._active, memory_limits(context.setup, times, context.speeds.transit_s), strict=True
        ):
            speeds |= {peer: min(speeds[peer], limit) for peer in replicas}
        speeds |= self._spared_cards(speeds)
        choice = context.mesh.route_choice(self._active, self._origins, speeds, reports.unreachable, {}, mixes=True)
        choice.add_queued(flight.route for flight in led.flights.values())
        overlooked = self._overlooked()
        is_only_plan = not led.released and len(keys) >= self._end
        # The first microbatches wait for the outer step, which takes a host less time than the average.
        update_s = max(0.0, context.times.decided_at + context.setup.part_host_s - context.now)
        for purpose, index in keys:
            if is_only_plan and (purpose, index) == (Purpose.TRAIN, self._end // 2):
                overlooked = self._overlooked()
            if purpose is Purpose.VALIDATE:
                tries = led.validation_tries[index]
                led.validation_tries[index] += 1
                wanted = self._validations.wanted(index, turn=tries if tries >= USUAL_TRIES else 0)
            else:
                wanted = tuple(peers.pop() if peers else "" for peers in overlooked)
            route = PlannedRoute(place, *choice.choose(index, wanted))
            slowest_s = max(extra_s[peer] for peer in route.replicas)
            led.flights[purpose, index] = Flight(route, context.now, extra_s=slowest_s + update_s)
            led.released += purpose is Purpose.TRAIN
        self.round.begun = max(1, -(-led.released // context.setup.num_microbatches))

    def _spared_cards(self, speeds: dict[str, float]) -> dict[str, float]:
        """Return lower speeds for the lab's cards in stages that have more than enough.

        What a card computes among homes crosses the lab's link twice, and the reserved stage needs that link.
        """
        wanted = HEADROOM * min(sum(speeds[peer] for peer in replicas) for replicas in self._active)
        found = {}
        for replicas in self._active:
            cards = founders_among(self._context, replicas)
            of_cards = sum(speeds[peer] for peer in cards)
            lacking = wanted - (sum(speeds[peer] for peer in replicas) - of_cards)
            for peer in cards:
                found[peer] = speeds[peer] * min(1.0, max(LEAST_USE, lacking / of_cards))
        return found

    def _note_transit(self, times: list[float]) -> None:
        """Take what trips need beyond the time that the replicas' speeds suggest."""
        context = self._context
        if shortest_s := self.memory.pace.shortest_s:
            expected_s = trip_times(context.setup, times)[0] * context.setup.tokens_per_microbatch
            context.speeds.transit_s = max(0.0, USUAL_TRIP * shortest_s - expected_s)

    def _window_for(self, speeds: dict[str, float], times: list[float]) -> int:
        """Return the microbatches that keep the slowest stage busy. More would only queue, and be lost with a member.

        The measured time of the quickest trips covers what the speeds do not show, such as long round trips.
        """
        setup = self._context.setup
        rate = min(sum(speeds[peer] for peer in replicas) for replicas in self._active)
        trip = trip_times(setup, times, self._context.speeds.transit_s)[0]
        trip = max(trip, self.memory.pace.shortest_s / setup.tokens_per_microbatch)
        if self._allows_for_gathering:  # what has returned counts as under way until the leader hears of it
            trip += setup.heartbeat_s / setup.tokens_per_microbatch
        return math.ceil(QUEUED * max(setup.max_in_flight, rate * trip))

    def _extra_times(self, times: list[float]) -> dict[str, float]:
        """Return by how much each replica is slower with a microbatch than its stage. Its claim is bounded."""
        setup = self._context.setup
        found = {}
        for replicas, usual in zip(self._active, times, strict=True):
            for peer in replicas:
                is_known = self._context.speeds.measured(peer)
                own = 1 / self._context.speeds.of(peer) if is_known else usual
                found[peer] = min(setup.grace_s, 2 * setup.tokens_per_microbatch * max(0.0, own - usual))
        return found

    def _overlooked(self) -> list[list[str]]:
        """Return the contributors of each stage that the round's plans have passed over, since others are faster."""
        flights = self.memory.led.flights.values()
        if not (self.memory.ledger.routes or flights):
            return [[] for _ in self._active]
        waiting = self._context.decision.contributors - self.memory.ledger.logs.keys()
        if not self.memory.ledger.routes:
            waiting = waiting.difference(*(flight.route.replicas for flight in flights))
        return [[peer for peer in replicas if peer in waiting] for replicas in self._active]
