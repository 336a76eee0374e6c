"""What a voter knows of the flowing round under way: each microbatch's route, and what members have logged."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean

import numpy as np

from actors.steps.consensus.bitmaps import has_bit
from actors.steps.consensus.committed_view import Route, Voter
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.planned_route import PlannedRoute, PlanNumber
from actors.steps.consensus.receipts import Work
from actors.steps.consensus.round_trace import AveragedChunks, RoundTrace, Timing
from actors.steps.open_run.wire.messages import PassLog
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext


@dataclass
class MemberLog:
    """The passes of one member, as far as its logs have arrived."""

    member: Voter
    process: tuple[int, int] | None = None
    """The process that has written them; None before the first log."""
    forwards: dict[int, int] = field(default_factory=dict)
    """Microbatch -> the place of its pass; see `PassLog`. The same for the next field."""
    counted: dict[int, int] = field(default_factory=dict)
    total: int = 0
    newest_place: int = 0
    is_cold: bool = False
    is_closed: bool = False

    @property
    def has_gaps(self) -> bool:
        """Whether a log before the newest one is missing."""
        return len(self.forwards) + len(self.counted) < self.total

    @property
    def is_complete(self) -> bool:
        """Whether these are all its passes of the round."""
        return self.is_closed and not self.has_gaps


class RoundLedger:
    """One round, from its opening plan to its decision. It outlasts slots and leaders."""

    def __init__(self, context: StepContext, opening: PlanNumber = (0, 0, 0)) -> None:
        self._context = context
        self.opening = opening
        self.routes: dict[int, Route] = {}
        """The route of each training microbatch, if this voter has seen its plan."""
        self.logs: dict[str, MemberLog] = {}
        """Those of all members that were given work. A route can name others, who had left before its plan arrived."""
        self.losses: dict[int, float] = {}
        """The losses of training microbatches, from the founders of the last stage."""
        self.out: set[str] = set()
        """Members that get no more work in this round, and whose work does not count."""

    def add_routes(self, routes: Mapping[tuple[Purpose, int], PlannedRoute]) -> None:
        """Take the routes of a plan."""
        for (purpose, index), route in routes.items():
            if purpose is Purpose.TRAIN and self.routes.get(index) != route.replicas and all(route.replicas):
                self.routes[index] = route.replicas
                for peer in route.replicas:
                    if peer in self._context.view.peers:  # a plan can outlast one of its members
                        self._log_of(peer)

    def _log_of(self, peer: str) -> MemberLog:
        if peer not in self.logs:
            member = self._context.view.member(peer)
            assert member is not None
            self.logs[peer] = MemberLog(member)
        return self.logs[peer]

    def add_log(self, peer: str, message: PassLog) -> None:
        """Take a member's log. Passes of one that is out are still noted, since others have built on them."""
        log = self._log_of(peer)
        is_other_process = log.process not in (None, message.process)
        if message.is_void or is_other_process:
            self.out.add(peer)
        if is_other_process or log.is_complete:
            return
        if log.process is None:
            log.process = message.process
            log.is_cold = message.is_cold
        log.forwards.update(dict.fromkeys(message.forwards, message.place))
        log.counted.update(dict.fromkeys(message.counted, message.place))
        log.total = max(log.total, message.total)
        log.newest_place = max(log.newest_place, message.newest_place)
        log.is_closed |= message.is_closed
        if log.member.stage == self._context.last_stage:
            losses = zip(message.counted, message.losses, strict=False)
            self.losses.update((index, loss) for index, loss in losses if math.isfinite(loss))

    def add_report(self, peer: str, report: MemberReport) -> None:
        """A member that has logged passes and has no parameters now has lost them."""
        if peer in self.logs and self.logs[peer].total and report.commit < 0:
            self.out.add(peer)

    def remove_departed(self) -> None:
        """Those who have lost their seats stay out, even if they are admitted again."""
        view = self._context.view
        self.out.update(peer for peer, log in self.logs.items() if view.member(peer) != log.member)

    def false_claimants(self, released: int) -> list[str]:
        """Return the members that have counted what was not theirs. If its route is unknown, founders are believed."""
        contributors = self._context.decision.contributors
        taken: dict[int, set[int]] = {}
        found = []
        for peer in sorted(self.logs.keys() - self.out, key=lambda peer: (peer in contributors, peer)):
            log = self.logs[peer]
            stage = log.member.stage
            is_routed = all(self._may_count(log.member, index) for index in log.counted if index in self.routes)
            in_stage = taken.setdefault(stage, set())
            if is_routed and in_stage.isdisjoint(log.counted) and max(log.counted, default=-1) < released:
                in_stage.update(log.counted)
            else:
                found.append(peer)
        return found

    def _may_count(self, member: Voter, index: int) -> bool:
        """Whether a microbatch has passed a member, and no founder after it denies having sent the gradient."""
        route = self.routes[index]
        if route[member.stage] != member.peer_id:
            return False
        if member.stage == self._context.last_stage:
            return True
        after = route[member.stage + 1]
        is_believed = after in self.logs and after not in self._context.decision.contributors and after not in self.out
        return not (is_believed and self.logs[after].is_complete) or index in self.logs[after].counted

    def work_of(self, peer: str) -> tuple[int, ...]:
        """Return the microbatches for which a member gets credit."""
        log = self.logs.get(peer)
        if log is None or peer in self.out or not log.is_complete:
            return ()
        return tuple(sorted(log.counted))

    def step_losses(self, places: Iterable[int], without: frozenset[str] = frozenset()) -> list[float]:
        """Return the mean loss of some steps, on the routes that pass none of the members in `without`.

        A step of which nothing has arrived gets the mean of the round. Without any loss, the list is empty.
        """
        if not self.losses:
            return []
        size = self._context.setup.num_microbatches
        means = []
        for place in places:
            arrived = [index for index in range(place * size, (place + 1) * size) if index in self.losses]
            clean = [index for index in arrived if without.isdisjoint(self.routes.get(index, ()))]
            means.append(fmean(self.losses[index] for index in clean or arrived or self.losses))
        return means


def is_among(context: StepContext, members: bytes) -> bool:
    """Whether a bitmap of the view's members has this participant."""
    return has_bit(members, context.view.route_indices((context.me.peer_id,))[0])


# Writes the trace of a flowing round from a voter's ledger. Pure functions.


def trace_of(
    ledger: RoundLedger, setup: StepSetup, steps: int, work: Work, averages: Sequence[AveragedChunks]
) -> RoundTrace | None:
    """Return the trace of a round with this credited work; None if logs that it needs were lost with their members."""
    size = setup.num_microbatches
    timings = np.zeros((setup.stages, steps * size), np.uint8)
    uncredited: dict[str, list[int]] = {}
    groups: list[list[str]] = [[] for _ in range(setup.stages)]
    for index in range(steps * size):
        logs = _logs_on_route(ledger, index, setup.stages)
        if not any(log and index in log.counted for log in logs):
            continue
        has_returned = False
        for stage, log in enumerate(logs):
            if log is None:
                return None
            has_returned |= index in log.counted  # a gradient that one stage has counted has passed all later ones
            timing = _timing(log, index, index // size, has_returned=has_returned)
            if timing is None:
                return None
            timings[stage, index] = timing
            if not (index in log.counted and work.get(log.member.peer_id)):
                if log.member.name not in uncredited:
                    groups[stage].append(log.member.name)
                uncredited.setdefault(log.member.name, []).append(index)
    cold = tuple(sorted(log.member.name for log in ledger.logs.values() if log.is_cold))
    packed = PackedWork.of(uncredited, groups, steps, size)
    return RoundTrace(packed, zlib.compress(timings.tobytes()), cold, tuple(averages))


def _logs_on_route(ledger: RoundLedger, index: int, stages: int) -> Sequence[MemberLog | None]:
    if index in ledger.routes:
        return [ledger.logs.get(peer) for peer in ledger.routes[index]]
    by_stage = {log.member.stage: log for log in ledger.logs.values() if index in log.forwards}
    return [by_stage.get(stage) for stage in range(stages)]


def _timing(log: MemberLog, index: int, step: int, *, has_returned: bool) -> int | None:
    """Return the `Timing` of a pass. One that a lost member has not logged has met the newest weights of its log."""
    forward_lag = step - log.forwards.get(index, log.newest_place)
    backward_lag = step - log.counted.get(index, log.newest_place) if has_returned else 0
    if log.process is None or log.has_gaps or not 0 <= backward_lag <= forward_lag <= 1:
        return None
    return forward_lag * Timing.FORWARD_EARLY + has_returned * Timing.BACKWARD + backward_lag * Timing.BACKWARD_EARLY
