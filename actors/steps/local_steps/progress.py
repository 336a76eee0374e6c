"""The leader's view of a round of local steps (DiLoCo): which step it plans, when the round ends, whom it waits for.

The microbatches of a round are numbered through: number n is microbatch n % M of its step n // M. A plan has those of
one step, so plans stay small. The step under way is completed first, as only the plan remembers who may have counted
its microbatches. Then comes the earliest step that lacks any, because a replica was lost, and else the next one.
A round that outlasts losses leaves what its complete steps have lost to its end, and then repeats it all at once.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import islice

from actors.steps.consensus.packed_work import added_bytes
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.rounds.planner import RoundProgress
from actors.steps.shared.checkpoint_rules import has_store, others_have_store
from actors.steps.shared.round_lengths import planned_length
from actors.steps.shared.step_state import StepContext

FULL = 0.5
"""The share of its room at which a round ends. The rest is for what is repeated after a loss, and for newcomers."""
MAX_SERIES = 16
"""The repeats of one column of a round go to at most so many replicas, since each change takes room in the record."""
SURELY_FITS = 1 << 15
"""Stages times microbatches of a round whose routes need not be measured."""


class LocalProgress(RoundProgress):
    """How far the round is, in one slot. A new leader continues from the newest plan and from what members hold.

    Args:
        context: shared state.
        member_reports: who works in this slot, and what they have counted.
    """

    def __init__(self, context: StepContext, member_reports: MemberReports) -> None:
        super().__init__(context, member_reports)
        self._progress_at = math.inf
        """When a microbatch was last completed, or planning began."""
        self._awaited: set[str] = set()
        """Workers that have been late for longer than it was worth waiting."""
        self._absent_since = math.inf
        self._complete = (0, -1, frozenset[str]())
        """How many of the first steps lacked nothing, after how many removals of work, and with which workers."""
        self._lost: list[int] = []
        """What complete steps have lacked with `_lost_with`. A search of a whole round takes up to half a second."""
        self._lost_with: object = None
        self._packed_bytes = 0
        """Estimated for the first `_measured` steps."""
        self._measured = 0

    @property
    def length(self) -> int:
        """Steps of the round, unless it ends early."""
        context = self._context
        saves = has_store(context, context.me.peer_id) or others_have_store(context)
        return max(self.begun, planned_length(context.setup, context.step, saves=saves))

    def take_over(self, losses: Sequence[float] = ()) -> None:
        """Continue the round of the newest plan. `losses`: those that this leader knew in the slot before."""
        context = self._context
        self.losses = [*context.plan.losses, *losses[len(context.plan.losses) :]]
        if context.plan.first_index is not None:
            self.place = context.plan.first_index // context.setup.num_microbatches
        self.begun = max(self.begun, self.place + 1, len(self.losses))

    def unfinished(self) -> list[int]:
        """Return what the step under way lacks; if nothing, what the earliest step that has begun lacks."""
        counted = self._member_reports.counted
        size = self._context.setup.num_microbatches
        self._progress_at = min(self._progress_at, self._context.now)
        first = self._settled
        if self.place >= first and (missing := self._missing(self.place)):
            return missing
        self.begun = max(self.begun, max(counted.ever_counted, default=0) // size + 1)
        complete, *unchanged = self._complete
        for place in range(max(first, complete if unchanged == [counted.removals, counted.workers] else 0), self.begun):
            self._complete = (0 if first else place, counted.removals, counted.workers)
            if missing := self._missing(place):
                self.place = place
                return missing
            if place == len(self.losses):
                self.losses.append(sum(counted.loss(index) for index in self._indices(place)) / size)
        return []

    @property
    def _settled(self) -> int:
        """How many of the first steps `unfinished` leaves to `lost`."""
        return len(self.losses) if self._context.outlasts_losses else 0

    def lost(self, most: int) -> list[int]:
        """Return the first of what steps lack that were complete once, if that is repeated at the round's end."""
        counted = self._member_reports.counted
        if self._lost_with != (state := (self._settled, counted.removals, counted.workers)):
            self._lost_with = state
            missing = (index for place in range(self._settled) for index in self._missing(place))
            self._lost = sorted(missing, key=self.series_of)
        found = list(islice((index for index in self._lost if counted.missing([index])), most))
        self._lost = self._lost[self._lost.index(found[0]) :] if found else []
        return found

    def series_of(self, index: int) -> tuple[int, int]:
        """Return what those repeats have in common that one replica counts: their run of steps, and their column."""
        place, column = divmod(index, self._context.setup.num_microbatches)
        return place // -(-self.begun // MAX_SERIES), column

    @property
    def is_repeating(self) -> bool:
        """Whether the newest plan has such repeats, so that no further step may follow."""
        return any(route.holders for route in self._context.plan.routes.values())

    def is_full(self) -> bool:
        """Whether the round should end after its complete steps, since their routes fill half of their room."""
        context = self._context
        stages = range(context.setup.stages)
        if len(stages) * context.most_microbatches <= SURELY_FITS:
            return False
        numbers = {one.peer_id: n for stage in stages for n, one in enumerate(context.view.replicas(stage), 1)}
        holders = self._member_reports.counted.holders

        def row(place: int) -> list[list[int]]:
            return [[numbers.get(peer, 0) for peer in holders(index)] for index in self._indices(place)]

        rows = [row(self._measured - 1)] if self._measured else []
        for place in range(self._measured, self.begun):
            rows = [*rows[-1:], row(place)]
            self._packed_bytes += added_bytes(rows)
        self._measured = self.begun
        return self._packed_bytes > FULL * context.shape.room_for_work(one.name for one in context.view.members)

    def begin_step(self) -> list[int]:
        """Turn to the next step; return its microbatches."""
        self.place = self.begun
        self.begun += 1
        return list(self._indices(self.place))

    def _indices(self, place: int) -> range:
        size = self._context.setup.num_microbatches
        return range(place * size, (place + 1) * size)

    def _missing(self, place: int) -> list[int]:
        return self._member_reports.counted.missing(self._indices(place))

    # Other routes can cost a replica all its work of the round. So the leader first waits as long as that work took.

    def completed(self) -> None:
        """A microbatch was completed."""
        self._progress_at = self._context.now

    def excuses(self, peer: str = "") -> bool:
        """Whether late microbatches take the same route again. `peer`: who is late, if that is known."""
        if peer not in self._awaited and self._context.now - self._progress_at < self._work_s():
            return self.begun > 1
        self._awaited.add(peer)
        return False

    def absence_s(self) -> float:
        """Return how much longer to wait for workers of the last plan that are cut off, but not declared dead."""
        context = self._context
        reports = self._member_reports
        if self.begun == 1 or not any(map(self._may_return, context.plan.workers.difference(reports.workers()))):
            self._absent_since = math.inf
            return 0.0
        self._absent_since = min(self._absent_since, context.now)
        return max(0.0, self._absent_since + min(self._work_s(), context.setup.min_timeout_s) - context.now)

    @property
    def misses_workers(self) -> bool:
        """Whether workers of the last plan were absent when that was last looked at."""
        return self._absent_since < math.inf

    def _may_return(self, peer: str) -> bool:
        context = self._context
        reports = self._member_reports
        if context.view.member(peer) is None or peer in context.peers.gone or peer in reports.excluded:
            return False
        return peer not in reports.reports or reports.reports[peer].commit == context.step

    def _work_s(self) -> float:
        """Estimate how long the slowest stage has computed for the complete steps."""
        context = self._context
        setup = self._context.setup
        if self.begun == 1:
            return 0.0
        speeds = (
            sum(context.speeds.of(member.peer_id) for member in context.view.replicas(stage)) or 1.0
            for stage in range(setup.stages)
        )
        tokens = (self.begun - 1) * setup.num_microbatches * setup.tokens_per_microbatch
        return min(tokens / min(speeds), max(0.0, self._progress_at - context.times.decided_at))
