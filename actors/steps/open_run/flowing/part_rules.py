"""One replica's part in the average of a flowing round: it tells the leader who is behind, and refuses absurd sums."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np

from actors.run_events.checks import PartRefused
from actors.steps.averaging.allreduce import AllReduce
from actors.steps.averaging.formats import AverageFormat
from actors.steps.averaging.messages import AllReducePhase, GradientSlice, PartSize
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.planned_route import PlanNumber
from actors.steps.large_mesh.grid import flowing_grid_of, seated
from actors.steps.open_run.flowing.clipping import ClippedAllReduce, CountedParts, typical_size
from actors.steps.open_run.flowing.codec_sums import CodecSumsTransfer, hands_on_sums, sketches_of
from actors.steps.open_run.flowing.sum_checks import CheckedAttempt, SumChecks
from actors.steps.open_run.wire.messages import SlicesLate, SumFault, SumsRefused
from actors.steps.rounds.part_rules import CompletedAverage, PartRules, Refusal, Replica
from actors.steps.shared.arrays import Chunk, Float32
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import on_timer
from actors.steps.shared.step_state import StepContext
from sharding.codecs.gradient_layout import GradientLayout

LAG = 3.0
"""A part is late if it comes after those of the majority by this many times what the majority took for its first
window. That window leaves at the full rate of each uplink, so no slow replica can lengthen it. Equal replicas lag by
up to two such times, since each also has a window of sums to send."""
HOLDER_LAG = 6.0
"""The same at a holder. It waits longer, because the leader believes a founder without asking for other voices."""
SLOWEST_LAG = 2.0
"""However fast the majority is, a part may lag by this many windows of the slowest uplink that the run admits."""
SUM_LAG = 2.0
"""A sum has this many times as long, because its owner may be waiting for a part."""
MAX_SURPLUS = 3
"""A replica counts as late once its repeated slices outnumber its other ones by this many."""
SLACK = 2.0
"""An average may be this many times as large as if all its parts had the median size and pointed the same way."""
GROWTH = 10.0
HISTORY = 8
"""It may also be `GROWTH` times as large as the largest of this many earlier ones, at equal learning rates."""


@dataclass
class _Watch:
    """What one attempt has shown of the other replicas."""

    attempt: PlanNumber
    reduce: ClippedAllReduce
    parts: CountedParts
    began_at: float
    declared: dict[str, PartSize]
    slowest_window_s: float
    """The time in which the slowest useful uplink sends a window."""
    first_window_s: float | None = 0.0
    """None while a replica that adds no chunk of the first window waits for its sums, by which it times it."""
    majority_at: dict[int, float] = field(default_factory=dict)
    """Chunk that this replica adds -> when half of its parts were here."""
    awaited_at: dict[int, float] = field(default_factory=dict)
    """Chunk that another one adds -> when its sum was first missed."""
    late: tuple[str, ...] = ()
    slices: set[tuple[str, AllReducePhase, int]] = field(default_factory=set)
    """The sender, phase and chunk of each slice that has come."""
    surplus: Counter[str] = field(default_factory=Counter)
    """Replica -> the slices that it has sent again, less those that it has sent for the first time."""


def _maker(watch: _Watch, sender: str, message: GradientSlice) -> str:
    """Return whose values a slice has."""
    return watch.reduce.maker(sender, message.chunk) if message.phase is AllReducePhase.GATHER else sender


class FlowPartRules(PartRules):
    """Parts are clipped instead of being refused."""

    lone_replica_keeps_gradient = False

    def __init__(self, context: StepContext, replica: Replica) -> None:
        super().__init__(context, replica)
        self._checks = SumChecks(context)
        self._codec_sums = CodecSumsTransfer(context, replica)
        self.helpers = (self._checks, self._codec_sums)
        self._patience_s = 0.0
        """The time that owners have to show their terms, once the average is complete."""
        self._watch: _Watch | None = None
        self._sizes: deque[float] = deque(maxlen=HISTORY)
        """The norms of the last averages, each over the sum of its round's learning rates."""
        self._newest_size = 0.0
        self._probed_by: set[str] = set()

    def decided(self, change: DecisionChange) -> None:
        """Remember how large a committed average was."""
        if change.next_step and self._newest_size:
            self._sizes.append(self._newest_size)
        if change.ends_work:
            self._newest_size = 0.0
            self._probed_by.clear()
        if change.stage_changed:
            self._sizes.clear()
        if change.ends_work or change.stage_changed:
            self.shards_lost()

    def shards_lost(self) -> None:
        """No average of this round is reported any more."""
        self._checks.begin(None)
        self._codec_sums.end_round()

    @property
    def worth_resuming_s(self) -> float:
        """The trace says where an average has resumed, so even a short one may."""
        return self._context.setup.grace_s

    def stop(self) -> None:
        """Stop watching."""
        self._watch = None
        self._context.timeouts.cancel(("lag",))

    def cut_for(self, order: StartAveraging) -> int:
        """The order says it, since it stays when listeners go."""
        assert order.flow is not None
        return order.flow.parts[self._context.me.stage].cut_for

    def rounding_key(self, order: StartAveraging) -> tuple[int, int]:
        """An all-reduce of no values has the same."""
        nothing = np.empty(0, np.float32)
        return self._new_reduce(order, nothing, self._counted_parts(order, 0), None, ()).key

    def _counted_parts(self, order: StartAveraging, length: int) -> CountedParts:
        context = self._context
        setup = context.setup
        stage = context.me.stage
        assert order.flow is not None
        counts = dict(zip(order.groups[stage], order.flow.parts[stage].counts, strict=True))
        layout = setup.gradient_layouts[stage] if setup.gradient_layouts else GradientLayout()
        parameters = layout.of_length(length).parameters
        return CountedParts(counts, order.length * setup.num_microbatches, parameters, hands_on_sums(context))

    def _new_reduce(
        self,
        order: StartAveraging,
        values: Float32,
        parts: CountedParts,
        format_: AverageFormat | None,
        final: Sequence[Chunk],
    ) -> ClippedAllReduce:
        context = self._context
        me = context.me
        assert order.flow is not None
        ordered = order.flow.parts[me.stage]
        weights = order.weights_of(me.stage)
        listeners = {peer for peer, count in parts.counts.items() if not count}
        group, grid = seated(context, list(parts.counts), weights, listeners, flowing_grid_of)
        return ClippedAllReduce(
            group,
            me.peer_id,
            values,
            in_place=values.flags.writeable,
            format_=format_,
            key=order.step,
            weights=weights,
            signed=order.signed,
            grid=grid,
            final=final,
            resumable=True,
            counted=parts,
            probes=me.peer_id in ordered.probing,
            sites=ordered.sites,
        )

    def all_reduce(
        self, order: StartAveraging, values: Float32, squares: float, format_: AverageFormat, final: Sequence[Chunk]
    ) -> AllReduce:
        """Begin to watch who is behind, too."""
        context = self._context
        setup = context.setup
        me = context.me
        attempt = order.attempt_of(me.stage)
        assert order.flow is not None and attempt is not None
        ordered = order.flow.parts[me.stage]
        parts = self._counted_parts(order, len(values))
        counts = parts.counts
        if counts[me.peer_id] or order.weights_of(me.stage)[list(counts).index(me.peer_id)]:
            context.timeouts.after(context.now, ("lag",), setup.grace_s / 4, "")
        reduce = self._new_reduce(order, values, parts, format_, final)
        own = PartSize(counts[me.peer_id], math.sqrt(squares))
        self._watch = _Watch(
            attempt.order, reduce, parts, context.now, {me.peer_id: own}, ordered.part_s * reduce.window_share
        )
        checked = CheckedAttempt(attempt.order, ordered.checker, reduce, parts, format_)
        self._checks.begin(checked if ordered.checker else None)
        self._codec_sums.stop()
        if not reduce.adds_in_first_window:
            self._watch.first_window_s = None
        return reduce

    def is_signed(self, message: GradientSlice, values: Chunk) -> bool:
        """A replica signs its own values of the chunks whose sums may be checked."""
        return message.phase is AllReducePhase.SCATTER and self._checks.is_term(message.chunk, values)

    def outgoing(self, message: GradientSlice, values: Chunk, hashed: bytes = b"") -> GradientSlice:
        """Founders bound the average by the declared sizes, so a sum that is passed on keeps that of its owner."""
        watch = self._watch
        assert watch is not None
        is_own = message.phase is AllReducePhase.SCATTER
        signature = self._checks.signature(message.chunk, values, hashed) if is_own else b""
        return replace(
            message, part=watch.declared.get(_maker(watch, self._context.me.peer_id, message)), signature=signature
        )

    def takes(self, peer: str, message: GradientSlice, array: Any, hashed: bytes = b"") -> bool:
        """A listener sends only sums."""
        watch = self._watch
        assert watch is not None
        if peer not in watch.parts.counts:
            self._context.ignore("a slice of a member that is not in this average")
            return False
        if not watch.parts.counts[peer] and message.phase is not AllReducePhase.GATHER:
            self._probed_by.add(peer)
            self._context.ignore("a slice that only measures an uplink")
            return False
        is_repeated = (peer, message.phase, message.chunk) in watch.slices
        watch.slices.add((peer, message.phase, message.chunk))
        watch.surplus[peer] += 1 if is_repeated else -1
        is_term = message.phase is AllReducePhase.SCATTER
        if is_term and not self._checks.admits(peer, message.chunk, array, message.signature, hashed):
            self._context.ignore("a slice that its sender has not signed")
            return False
        if message.part is not None:
            watch.declared.setdefault(_maker(watch, peer, message), message.part)
        return True

    def took(self, message: GradientSlice) -> None:
        """It may have made the majority of a chunk's parts, or be a sum to check."""
        watch = self._watch
        assert watch is not None
        if message.phase is AllReducePhase.SCATTER and message.chunk not in watch.majority_at:
            self._note_majority(watch, message.chunk)
        elif message.phase is AllReducePhase.GATHER and watch.reduce.spoilt_by:
            self._tell_voters(watch, watch.reduce.spoilt_by, SumFault.WRONG)
        elif message.phase is AllReducePhase.GATHER:
            self._checks.sum_arrived(message.chunk)

    def _tell_voters(self, watch: _Watch, peer: str, fault: SumFault) -> None:
        context = self._context
        if context.me.peer_id not in context.decision.contributors:
            context.send_voters(SumsRefused(context.step_id, watch.attempt, peer, fault))

    def finish(self, order: StartAveraging, done: CompletedAverage, report: Callable[[CompletedAverage], None]) -> None:
        """Wait for the checks of the sums, and take over those of the codec if the order says so."""
        assert order.flow is not None
        source = order.flow.parts[self._context.me.stage].codec_sums
        if source is None:
            self._codec_sums.stop()
            self._checks.when_confirmed(self._patience_s, partial(report, done))
        else:
            self._checks.when_confirmed(self._patience_s, partial(self._codec_sums.take_over, source, done, report))

    @property
    def probed_by(self) -> tuple[str, ...]:
        return tuple(sorted(self._probed_by & self._context.view.peers))

    def sketches(self, order: StartAveraging, average: Float32) -> tuple[tuple[float, ...], ...]:
        """Only founders learn the seed."""
        context = self._context
        if order.flow is None or not order.flow.sketch_seed:
            return ()
        return sketches_of(average, context.setup.gradient_layouts, context.me.stage, order.flow.sketch_seed)

    # Who is behind

    def _note_majority(self, watch: _Watch, chunk: int) -> None:
        if watch.reduce.stragglers(chunk):
            watch.majority_at[chunk] = self._context.now
            if watch.reduce.is_in_first_window(chunk):
                watch.first_window_s = (self._context.now - watch.began_at) / watch.reduce.share_of_first_window(chunk)

    @on_timer("lag")
    def check_lag(self, timer: str, text: str) -> None:
        """Tell the leader who is late, for as long as anybody is."""
        context = self._context
        watch = self._watch
        if watch is None:
            return
        reduce = watch.reduce
        context.timeouts.after(context.now, ("lag",), context.setup.grace_s / 4, "")
        for chunk in reduce.open_sums - watch.majority_at.keys():  # this replica's own part may have made the majority
            self._note_majority(watch, chunk)
        watch.majority_at = {chunk: at for chunk, at in watch.majority_at.items() if chunk in reduce.open_sums}
        if watch.first_window_s is None:
            if reduce.is_in_first_window(reduce.final_count):
                return
            watch.first_window_s = context.now - watch.began_at
        lag = LAG if watch.parts.counts[context.me.peer_id] else HOLDER_LAG
        windows_s = max(lag * watch.first_window_s, SLOWEST_LAG * watch.slowest_window_s)
        if reduce.has_reached_exact_sums:
            windows_s *= 32 / context.setup.averaging.bits
        limit_s = max(context.setup.grace_s, windows_s)
        overdue = (chunk for chunk, at in watch.majority_at.items() if context.now - at > limit_s)
        late = {peer for chunk in overdue for peer in reduce.stragglers(chunk)}
        # It wastes its uplink, which delays every chunk, but none by much.
        late.update(peer for peer in context.decision.contributors if watch.surplus[peer] >= MAX_SURPLUS)
        late_owners = self._late_owners(watch, SUM_LAG * limit_s)
        if late or late_owners or watch.late:
            watch.late = tuple(sorted(late or late_owners))
            context.send(context.leader.peer_id, SlicesLate(context.step_id, watch.attempt, watch.late))

    def _late_owners(self, watch: _Watch, limit_s: float) -> set[str]:
        """Return the few whose sums do not come. If many do not, they all wait for somebody else."""
        now = self._context.now
        watch.awaited_at = {chunk: watch.awaited_at.get(chunk, now) for chunk in watch.reduce.awaited_sums()}
        late = {watch.reduce.owner(chunk) for chunk, at in watch.awaited_at.items() if now - at > limit_s}
        return late if 2 * len(late) <= sum(map(bool, watch.parts.counts.values())) else set()

    # Absurd sums

    def refusal(self, reduce: AllReduce, order: StartAveraging) -> Refusal:
        """Honest owners clip. So if an average is too large, a founder blames the contributor that has sent most."""
        context = self._context
        watch = self._watch
        assert watch is not None
        self._patience_s = max(context.setup.grace_s, SLOWEST_LAG * watch.slowest_window_s)
        norm = watch.reduce.norm
        rates = sum(map(context.setup.learning_rate, range(order.step, order.step + order.length)))
        contributors = context.decision.contributors
        largest = watch.reduce.largest_contribution()
        if largest in contributors and context.me.peer_id not in contributors and norm > self._largest(watch, rates):
            context.notify(PartRefused(context.step, context.named(largest)))
            self._tell_voters(watch, largest, SumFault.OVERSIZED)
            return (largest,)
        self._newest_size = norm / rates if rates else 0.0
        return None

    def _largest(self, watch: _Watch, rates: float) -> float:
        """Return the largest norm that an honest average can have. The history also binds a stage's only sender."""
        limit = GROWTH * rates * max(self._sizes) if self._sizes and rates else math.inf
        counts = watch.parts.counts
        norms = {peer: part.norm for peer, part in watch.declared.items() if counts[peer] and part.norm > 0}
        if len(norms) < 3:  # of two, one could declare too little, and have the other blamed
            return limit
        typical = typical_size(list(norms.values()), [counts[peer] for peer in norms])
        return min(limit, SLACK * typical * watch.parts.planned)
