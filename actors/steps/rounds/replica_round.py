"""One replica's side of averaging: export the gradient, all-reduce it with the other replicas, and keep the result.

The flat gradient is cut into *chunks*. A *slice* is one message of the all-reduce: a replica's values for a chunk, or
the chunk's sum. `AllReduce` does the arithmetic, and `PartRules` has what differs between kinds of round. This file
adds the leader's orders, the timeouts, and slices that arrive early.

Over slow links an average takes long, so it need not start from zero after a loss. The leader then names an `Attempt`,
and the next attempt keeps the leading chunks that are already *final*.

The calls of one average, here called a *round*, come in this order:

    begin ─> the shards export ─> exported ─> _sum_more: send the own slices, a few chunks in each event
    slice ─> _take ─> _admit ─> _add ─> _added: send the sums ─> _complete: keep the average ─> finish

These situations differ from that:

- A stage's only replica leaves the gradient on its devices, as a `KeptGradient`, unless a joiner may need it.
- With `averaging.bits` below 32, chunks travel quantised, as bytes that are called *codes*.
- After replicas have reported different averages, the order is *signed*: the owner of each chunk signs its sum.
- In a large stage, chunks are added along a tree, the *grid*, and so take several hops.
- With direct links, the subclass `DirectRound` lets the devices add the gradients, and falls back on this class.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from actors.steps.averaging.allreduce import MAX_WINDOW, AllReduce, ChunkTask, SliceOut
from actors.steps.averaging.formats import decoded, format_of_step, without_values
from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.leader_messages import AveragingStalled, StartAveraging
from actors.steps.consensus.planned_route import Attempt
from actors.steps.consensus.signed_sum import MAX_SIGNED_CHUNKS, SignedSum
from actors.steps.rounds.kind import RoundKinds
from actors.steps.rounds.part_rules import CompletedAverage, PartRules
from actors.steps.shared.arrays import (
    MAX_AVERAGES,
    Chunk,
    Float32,
    KeptGradient,
    average_digest,
    largest_chunk,
    same_squares,
)
from actors.steps.shared.arrays import digest as digest_of
from actors.steps.shared.effects import ExportGradient, GiveWay, PartRounding
from actors.steps.shared.events import GradientExported, Resumed
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_timer
from actors.steps.shared.stage_assignment import may_hold
from actors.steps.shared.step_state import StepContext

MAX_EARLY = MAX_WINDOW
"""The most slices that are kept for rounds that have not begun here."""

MAX_AT_ONCE = 8
"""The most chunks to begin, and early slices to add, in one event. Each takes up to 2 ms. More of them delay this
process's answers to others; fewer prolong the round."""
MAX_ROUNDED_AT_ONCE = 2
"""Replaces `MAX_AT_ONCE` for chunks that are quantised to 8 bits or fewer, which take four times as long."""

MAX_SLICE_S = 16.0
"""A round whose slices take longer than this for 1 MiB of the vector gets no more time than the leader's timeout."""

HOP_TIMEOUTS = 1 / 3
"""The additional time, in timeouts, that a replica in a grid waits for each hop before the one that it misses. So those
next to a replica that withholds its part report first, and name it alone."""

BACKLOG_TIMEOUTS = 2.0
"""An attempt that follows another waits this many timeouts, since slow uplinks still send the slices of that one."""


Order = tuple[int, int, int]
"""Slot, ballot and number of the leader's order that began a round."""


class ReplicaRound(Part):
    """This replica's part in the all-reduce of its stage's gradient. Here, a round is one try at that.

    `PlanFollower` calls `begin` at the leader's order, `exported` when the shards have handed out the gradient, and
    `slice` for each message of another replica. A new order ends the round before it. Slices of an earlier round are
    ignored, and those of a later one wait. If slices are missing for too long, the leader is told whose they are.

    The sums, hashes and copies of large chunks are `Offload` effects. Their number is bounded: for the own chunks by
    the all-reduce's window, and for a peer's slices by the memory of its link.

    If the order names an `Attempt`, the round goes on through plans and changes of view, and a later order can keep its
    first chunks; see `StageAttempts`.

    It applies nothing. Finished averages are kept by their digest, up to `MAX_AVERAGES`, because a new leader may have
    the voters decide on an earlier one than the newest. `StageState` takes the decided one with `known`.

    Args:
        context: shared state.
        none_behind: called before an export if no replica of the stage is left out, so none needs the last average.
        kinds: the run's kinds of round; by default only exact ones.
    """

    def __init__(
        self, context: StepContext, none_behind: Callable[[], None] = lambda: None, kinds: RoundKinds | None = None
    ) -> None:
        super().__init__(context)
        self._none_behind = none_behind
        self._kinds = kinds or RoundKinds(context)
        self._all_rules = {kind: kind.part_rules(self) for kind in self._kinds.all}
        self.helpers = tuple(self._all_rules.values())
        self._rules = self._all_rules[self._kinds.current]
        self.order: StartAveraging | None = None
        self._reduce: AllReduce | None = None
        self._reorder_buffer: list[tuple[str, GradientSlice, Any]] = []
        """Slices that cannot be added yet, because their round or its gradient is not here: sender, message and values.
        """
        # Slices of the round that have arrived, when it began here, and when the leader last heard of its progress.
        self._slices = 0
        self._exported_at = 0.0
        self._reported_at = 0.0
        self._early: deque[tuple[str, GradientSlice, Any]] = deque()
        """Slices of the round that arrived before the gradient and are not added yet."""
        self._sums: dict[int, SignedSum] = {}
        """Chunk -> its signed sum, in a signed round."""
        self._exports = 0
        """The number of the newest request to export the gradient."""
        self._rounding: PartRounding | None = None
        """What the newest export may have rounded."""
        self._kept = False
        """Whether the round under way needs no slices: it has ended with a `KeptGradient`, or before its last order."""
        self._attempt: Attempt | None = None
        """The newest attempt of the step, also after it has ended."""
        self._culprits: tuple[str, ...] = ()
        """The replicas that have spoilt that attempt. The leader hears of them only while its order is the newest."""
        self._follows_attempt = False
        """Whether an earlier attempt of this step came before, whose slices may still occupy the uplinks."""
        self._is_attempt_done = False
        self._final: tuple[Chunk, ...] = ()
        """The attempt's final chunks, kept here between one all-reduce and the next."""
        self._cut_for = 0
        """The number of replicas for which the chunks were cut. A resumed attempt keeps it, so that its chunks still
        fit."""
        self._advanced_at = 0.0
        self._rounds: dict[str, CompletedAverage] = {}
        """Digest -> complete averages of the step, the newest last."""
        self._only_codes: set[str] = set()
        """The digests of averages that are kept only in their quantised form. `known` decodes them on demand."""

    def use_in_exact_rounds(self, rules: PartRules) -> None:
        """Let an extension's rules take the place of `ExactPartRules`. Call it before the first event."""
        self._all_rules[self._kinds.exact] = rules
        self.helpers = tuple(self._all_rules.values())
        self._rules = self._all_rules[self._kinds.current]

    def decided(self, change: DecisionChange) -> None:
        """Stop the round, unless its attempt outlasts the decision. Averages stay until the decided one is applied."""
        if change.ends_work or change.stage_changed or self._attempt is None:
            self.abandon()
        if change.rolled_back:
            self._rounds.clear()
        for rules in self.helpers:
            rules.decided(change)
        self._rules = self._all_rules[self._kinds.current]

    def slot_begun(self) -> None:
        """Forget earlier steps. Slices of the next round may be here already."""
        self._rounds = {digest: done for digest, done in self._rounds.items() if done.step >= self._context.step}
        self._reorder_buffer = [early for early in self._reorder_buffer if early[1].step_id >= self._context.step_id]

    def shards_lost(self) -> None:
        """Drop the round and all averages, since the shards that would apply them are gone."""
        self.abandon()
        self._rounds.clear()
        self._rules.shards_lost()

    def known(self, digest: str) -> CompletedAverage | None:
        """The complete average with that digest: a decision may name an earlier one than the newest."""
        context = self._context
        done = self._rounds.get(digest)
        if done is not None and isinstance(done.average, np.ndarray) and digest in self._only_codes:
            self._only_codes.remove(digest)
            format_ = format_of_step(context.setup, context.me.stage, done.step, len(done.average), done.replicas)
            self._rounds[digest] = replace(done, average=decoded(format_, done.codes))
        return self._rounds.get(digest)

    def has(self, digest: str) -> bool:
        """Whether `known` would return that average."""
        return digest in self._rounds

    def _free_vectors(self) -> None:
        """Keep only the codes of earlier results, so that another attempt needs no further memory."""
        self._only_codes.clear()
        for digest, done in self._rounds.items():
            if done.codes and isinstance(done.average, np.ndarray):
                self._rounds[digest] = replace(done, average=without_values(done.average), other_sums=None)
                self._only_codes.add(digest)

    @property
    def completed(self) -> CompletedAverage | None:
        """The newest complete average of the step."""
        return next(reversed(self._rounds.values()), None)

    def finish(self, order: StartAveraging, report: Callable[[CompletedAverage], None]) -> None:
        """End the complete round, and call `report` with its average when the kind of round has nothing left to do."""
        done = self.completed
        assert done is not None
        self.stop()

        def keep(final: CompletedAverage) -> None:
            if final.digest != done.digest:  # a later order may ask for the average as it was, so that stays the newest
                self._keep(final)
                self._keep(done)
            report(final)

        self._rules.finish(order, done, keep)

    @property
    def probed_by(self) -> tuple[str, ...]:
        """The value of `ReadyToCommit.probed_by` for this round."""
        return self._rules.probed_by

    def sketches(self, order: StartAveraging, digest: str) -> tuple[tuple[float, ...], ...]:
        """Return `ReadyToCommit.sketches` for the average with that digest."""
        done = self.known(digest)
        if done is None or isinstance(done.average, KeptGradient):
            return ()
        done.exchange_sums()
        sketches = self._rules.sketches(order, done.average)
        done.exchange_sums()
        return sketches

    def stop(self) -> None:
        """Stop the round, but keep the final chunks of its attempt for the next one."""
        if self._reduce is not None:
            self._final = self._reduce.final if self._final_count else ()
        self._context.timeouts.cancel(("export",))
        self._context.timeouts.cancel(("reduce",))
        self._context.timeouts.cancel(("reduce_later",))
        self.order = None
        self._reduce = None
        self._kept = False
        self._early.clear()
        self._sums.clear()
        self._context.offloads.cancel(self)
        self._rules.stop()

    def abandon(self) -> None:
        """Stop the round, and keep none of its chunks."""
        self.stop()
        self._attempt = None
        self._final = ()

    def interrupt(self) -> None:
        """Stop the round because a newer order has come, unless it is an `Attempt`, which outlasts orders."""
        if self._attempt is None:
            self.stop()

    @property
    def _final_count(self) -> int:
        """How many leading chunks another attempt may keep; 0 if this average is too short to be worth resuming.

        A short average begins anew, so that the commit's record describes all of it.
        """
        reduce = self._reduce
        if reduce is None or self._attempt is None:
            return len(self._final)
        is_long = reduce.resumed_at or self._advanced_at >= self._exported_at + self._rules.worth_resuming_s
        return reduce.final_count if is_long else 0

    @property
    def progress(self) -> Attempt | None:
        """How far the newest attempt has got."""
        return self._attempt and replace(self._attempt, chunks=self._final_count)

    @property
    def _number(self) -> Order:
        """The number that the slices of the round under way have."""
        if (order := self.order) is None:
            return 0, 0, 0
        return self._attempt.order if self._attempt else (order.slot, order.ballot, order.number)

    def _go_on(self, order: StartAveraging) -> None:
        """Follow an order that names the newest attempt again: continue it, or let its finished average be reported."""
        # The attempt has ended here without a result, so the leader has to order a new one.
        if self.order is None and not self._is_attempt_done:
            self._report_stall(order, self._culprits)
            return
        self._kept |= self.order is None
        self.order = order

    def _keeps(self, attempt: Attempt) -> bool:
        """Stop the round, and return whether this replica has the chunks that another attempt resumes with."""
        earlier = self._attempt
        if self._reduce is not None and attempt.chunks:
            self._culprits = self._rules.refusal_so_far() or ()
            if self._culprits:
                self.abandon()
        self.stop()
        has_same_steps = earlier is not None and earlier.length == attempt.length
        self._final = self._final[: max(0, attempt.chunks)] if has_same_steps else ()
        return len(self._final) == attempt.chunks

    def _report_stall(self, order: StartAveraging, missing: tuple[str, ...]) -> None:
        stalled = AveragingStalled(order.slot, order.ballot, order.number, missing, self._final_count)
        self._context.send(self._context.leader.peer_id, stalled)

    def begin(self, order: StartAveraging, *, again: bool = False) -> None:
        """Begin a round: export the gradient. Or go on with the attempt that the order names, unless `again` is set."""
        context = self._context
        attempt = order.attempt_of(context.me.stage)
        if attempt is not None and attempt == self._attempt and not again:
            self._go_on(order)
            return
        if attempt is None:
            self.abandon()
        elif not self._keeps(attempt):
            self.abandon()
            self._report_stall(order, self._culprits)
            return
        self._culprits = ()
        self._follows_attempt = self._attempt is not None
        self._attempt = attempt
        self._is_attempt_done = False
        self.order = order
        self._await_export()
        self._free_vectors()
        group = order.groups[context.me.stage]
        has_all_members = all(member.peer_id in group for member in context.view.replicas(context.me.stage))
        if has_all_members and not self._outsiders(group):
            self._none_behind()
        self._export(order)

    def _await_export(self) -> None:
        context = self._context
        text = f"step {context.step}: the shards of {context.me.name} did not hand out their gradient"
        context.timeouts.start(context.now, ("export",), "export", text)
        self._exports += 1

    def _export(self, order: StartAveraging) -> None:
        context = self._context
        group = order.groups[context.me.stage]
        # If nobody else can need the gradient, it stays on the device, which saves copying it to the host.
        alone = len(group) == 1 and not self._outsiders(group) and not order.signed and not self._final
        alone &= self._rules.lone_replica_keeps_gradient
        self._rounding = None if alone else self._rounding_of(order)
        context.out.append(ExportGradient(context.step, self._exports, alone, order.length, self._rounding))

    def _rounding_of(self, order: StartAveraging) -> PartRounding | None:
        """Return how a GPU may quantise the gradient during the export; None if that is left to the host."""
        context = self._context
        layouts = context.setup.gradient_layouts
        stage = context.me.stage
        if not layouts or context.setup.averaging.bits >= 16 or not order.work.get(context.me.peer_id):
            return None
        cut_for = self._cut_for if self._final else self._rules.cut_for(order)
        format_ = format_of_step(context.setup, stage, order.step, layouts[stage].length, cut_for)
        if not format_.card_bytes:
            return None
        return PartRounding(cut_for, self._rules.rounding_key(order), format_.card_bytes)

    def _outsiders(self, group: Sequence[str]) -> list[str]:
        """Return the reachable replicas and joiners outside `group` that may later ask for this average to catch up."""
        context = self._context
        others = context.peers.reachable - context.view.peers  # members serve the stage that they are assigned to
        others.update(
            context.peers.reachable.intersection(replica.peer_id for replica in context.view.replicas(context.me.stage))
        )
        return [peer for peer in others.difference(group) if may_hold(context, peer, context.me.stage)]

    def awaits(self, number: int) -> bool:
        """Whether the round under way needs this export. Earlier exports may hold something else."""
        return self.order is not None and self._reduce is None and number == self._exports

    def take_export(self, event: GradientExported) -> None:
        """Continue with the shards' answer to the export that this round `awaits`."""
        self.exported(event.values, event.squares, event.rounded)

    def exported(self, values: Float32 | KeptGradient, squares: float = 0.0, rounded: Chunk | None = None) -> None:
        """Begin the all-reduce with the exported gradient. `GradientExported` explains the arguments."""
        context = self._context
        order = self.order
        assert order is not None
        context.timeouts.done(context.now, ("export",))
        if isinstance(values, KeptGradient):  # its values are not hashed: the digest only tells it from others
            name = f"{context.step_id} {context.me.generation} ".encode() + values.tobytes()
            self._remember(CompletedAverage(order.step, average_digest([name]), values.sum_of_squares, values, (), 1))
            self._kept = True
            return
        if not self._final:
            self._cut_for = self._rules.cut_for(order)
        format_ = format_of_step(context.setup, context.me.stage, order.step, len(values), self._cut_for)
        self._reduce = self._rules.all_reduce(order, values, squares, format_, self._final)
        self._reduce.smallest_offloaded = context.setup.smallest_offloaded
        if rounded is not None:
            needed = PartRounding(self._cut_for, self._reduce.key, format_.card_bytes)
            if needed == self._rounding:  # a newer order may have changed the group since the export began
                self._reduce.rounded = format_.regular_chunks_in(rounded)
        self._final = ()
        text = f"step {context.step}: averaging of stage {context.me.stage} got stuck at {context.me.name}"
        times = BACKLOG_TIMEOUTS if self._follows_attempt else 1.0
        context.timeouts.start(context.now, ("reduce",), "reduce", text, times=times)
        self._slices = 0
        self._exported_at = context.now
        self._reported_at = context.now
        waiting = self._reorder_buffer
        self._reorder_buffer = []
        for early in waiting:
            if _order(early[1]) == self._number:
                self._early.append(early)
            else:
                self._take(*early)
        self._sum_more()

    def resumed(self, event: Resumed) -> None:
        """Continue the work that `_sum_more` has interrupted to let other events in."""
        if self._reduce is not None and (self._reduce.may_begin or self._early):
            self._sum_more()

    def _sum_more(self) -> None:
        """Begin with some chunks, and add some slices that came early. The rest follows in a later event."""
        reduce = self._reduce
        context = self._context
        assert reduce is not None
        at_once = MAX_AT_ONCE if context.setup.averaging.bits > 8 else MAX_ROUNDED_AT_ONCE
        if reduce.begun < reduce.resumed_at:
            context.timeouts.restart(context.now, ("reduce",))
        self._follow(reduce.start(reduce.begun, reduce.begun + min(at_once, reduce.may_begin)), self._send)
        for _ in range(min(at_once, len(self._early))):
            if self._early:  # a round that is of no use ends early
                self._take(*self._early.popleft())
        if self._reduce is not None and (reduce.may_begin or self._early):
            context.out.append(GiveWay())
        self._complete()

    def slice(self, peer: str, message: GradientSlice, array: Any) -> None:
        """Take a slice from another replica, and begin the chunks for which it makes room."""
        self._rules.heard(peer, message)
        self._advance(partial(self._take, peer, message, array))

    def _advance(self, action: Callable[[], None]) -> None:
        """Do something that may finish a chunk, and begin the chunks for which that makes room."""
        # If work was left over, a `Resumed` event is already on its way, and continues it.
        was_blocked = self._reduce is not None and not (self._reduce.may_begin or self._early)
        action()
        if was_blocked and self._reduce is not None and self._reduce.may_begin:
            self._sum_more()

    def _offload(self, work: Callable[[], Any], then: Callable[[Any], None]) -> None:
        """Run `work` in a thread, and pass its result to `then` in a later event."""
        self._context.out.append(self._context.offloads.start(self, work, partial(self._offload_done, then)))

    def _offload_done(self, then: Callable[[Any], None], result: object) -> None:
        self._context.timeouts.restart(self._context.now, ("reduce",))
        self._advance(partial(then, result))

    def _follow(self, slices: list[SliceOut], then: Callable[[list[SliceOut]], None]) -> None:
        """Call `then` with what the all-reduce has just returned, and later with the slices of its tasks."""
        assert self._reduce is not None
        tasks = self._reduce.take_tasks()
        for task in tasks:
            self._offload(task.work, partial(self._task_done, task, then))
        if slices or not tasks:
            then(slices)

    def _task_done(self, task: ChunkTask, then: Callable[[list[SliceOut]], None], result: object) -> None:
        self._follow(task.then(result), then)
        self._complete()

    def reports_progress(self) -> bool:
        """Whether to tell the leader now that a long round still advances, so that it goes on waiting.

        It returns True at most once per `min_timeout_s`, and not for a round that is slower than `MAX_SLICE_S` allows.
        """
        context = self._context
        reduce = self._reduce
        if reduce is None or reduce.complete or context.now < self._reported_at + context.setup.min_timeout_s:
            return False
        self._reported_at = context.now
        is_long = reduce.chunks > len(context.view.replicas(context.me.stage))
        length = len(reduce.average) * context.setup.values_per_element
        # The MiB of the vector that have arrived. Up to two slices count for each chunk.
        arrived = length / largest_chunk(length) * min(self._slices / max(1, reduce.chunks), 2)
        return is_long and context.now - self._exported_at <= MAX_SLICE_S * arrived

    def _take(self, peer: str, message: GradientSlice, array: Any) -> None:
        """Add a slice; keep it if its round has not begun here."""
        theirs = _order(message)
        ours = self._number
        if theirs < ours or message.step_id < self._context.step_id:
            self._context.ignore("a slice of an earlier round")
        elif theirs == ours and self._reduce is not None:
            self._hash(message, array, partial(self._admit, peer, message, array))
        else:
            self._reorder_buffer.append((peer, message, array))
            if len(self._reorder_buffer) > MAX_EARLY:
                self._reorder_buffer.pop(0)
                self._context.ignore("a slice too early")

    def _hash(self, message: GradientSlice, values: Chunk, then: Callable[[bytes], None]) -> None:
        """Call `then` with the hash of a large signed slice, from a thread's result. Others get `b""` at once."""
        assert self._reduce is not None
        if self._rules.is_signed(message, values) and self._reduce.offloads(message.chunk):
            self._offload(partial(digest_of, values), then)
        else:
            then(b"")

    def _admit(self, peer: str, message: GradientSlice, array: Any, hashed: bytes) -> None:
        """Measure and add a slice of this round, if it is for the all-reduce."""
        assert self._reduce is not None
        if not self._rules.takes(peer, message, array, hashed):
            return
        self._slices += 1
        self._advanced_at = self._context.now
        measure = self._rules.measurement(message, array)
        if measure is not None and self._reduce.offloads(message.chunk):
            self._offload(measure, partial(self._add, peer, message, array))
        else:
            self._add(peer, message, array)

    def _add(self, peer: str, message: GradientSlice, array: Any, squares: float | None = None) -> None:
        """Give a slice of the round to the all-reduce, unless it is refused."""
        assert self._reduce is not None
        if not self._refuses(self._rules.refusal_of_slice(peer, message, array, squares)):
            slices = self._reduce.receive(peer, message.phase, message.chunk, array)
            self._follow(slices, partial(self._added, peer, message))
            self._complete()

    def _added(self, peer: str, message: GradientSlice, slices: list[SliceOut]) -> None:
        """Send the `slices` that adding `message` has produced, and restart the timeout."""
        reduce = self._reduce
        assert reduce is not None
        if self._signs and message.phase is AllReducePhase.GATHER and message.chunk not in self._sums:
            self._check_sum(reduce, peer, message)
        # A spoilt sum is not passed on, since its receivers would blame this replica.
        if not reduce.spoilt_by:
            self._send(slices)
        self._context.timeouts.restart(self._context.now, ("reduce",))
        self._context.timeouts.cancel(("reduce_later",))
        self._rules.took(message)

    def _refuses(self, culprits: tuple[str, ...] | None) -> bool:
        """End the round unless `culprits` is None, and tell the leader; return whether it has ended."""
        order = self.order
        if culprits is not None and order is not None:
            self.stop()
            self._final = ()
            self._culprits = culprits
            self._report_stall(order, culprits)
        return culprits is not None

    @property
    def _signs(self) -> bool:
        order = self.order
        reduce = self._reduce
        return order is not None and order.signed and reduce is not None and reduce.chunks <= MAX_SIGNED_CHUNKS

    def _check_sum(self, reduce: AllReduce, peer: str, message: GradientSlice) -> None:
        """If a slice has brought a sum, keep its signature. Without a valid one, the round is of no use."""
        own = reduce.result(message.chunk)
        signed = message.signed
        if own is None or reduce.spoilt_by:
            return
        if (
            signed is not None
            and (signed.chunks, signed.digest) == (own.chunks, own.digest)
            and same_squares(signed.squares, own.squares, 1e-9)  # stricter than the leader, who adds them
            and self._context.proofs.is_sum(_order(message), message.chunk, reduce.owner(message.chunk), signed)
        ):
            self._sums[message.chunk] = signed
        else:
            reduce.spoilt_by = peer

    @property
    def complete(self) -> bool:
        """Whether the round under way is done."""
        return self._kept or (self._reduce is not None and self._reduce.complete)

    @on_timer("reduce", "reduce_later")
    def overdue(self, timer: str, text: str) -> None:
        """Tell the leader that the round is stuck, after those nearer to the cause have had their time."""
        context = self._context
        hops = self._reduce.hops_before if self._reduce is not None and timer == "reduce" else 0
        stalled = self.stalled()
        if stalled is None:
            return
        if not hops:
            context.send(context.leader.peer_id, stalled)
        elif not context.timeouts.is_running(("reduce_later",)):
            seconds = hops * HOP_TIMEOUTS * context.timeouts.timeout("reduce")
            context.timeouts.after(context.now, ("reduce_later",), seconds, text)

    def stalled(self) -> AveragingStalled | None:
        """Return the replicas whose slices are missing, and wait again; None if the round is complete, or there is
        none."""
        order = self.order
        reduce = self._reduce
        if order is None or reduce is None or reduce.complete:
            return None
        self._context.timeouts.start(self._context.now, ("reduce",), "reduce", f"step {order.step}: averaging is stuck")
        if self._context.offloads.is_awaited_by(self) and not reduce.spoilt_by:
            return None  # this replica is behind itself, and the others will say so
        return AveragingStalled(order.slot, order.ballot, order.number, tuple(reduce.missing()), self._final_count)

    def _send(self, slices: list[SliceOut]) -> None:
        context = self._context
        for out in slices:
            if not context.setup.admits(out.to, context.me.stage):  # all updates together are the trained weights
                context.ignore("a slice for a replica that the trustees have not admitted")
                continue
            message = GradientSlice(context.step_id, *self._number, out.phase, out.chunk)
            self._hash(message, out.values, partial(self._sign_and_send, out, message))

    def _sign_and_send(self, out: SliceOut, message: GradientSlice, hashed: bytes) -> None:
        context = self._context
        assert self._reduce is not None
        message = self._rules.outgoing(message, out.values, hashed)
        if self._signs and out.phase is AllReducePhase.GATHER and (result := self._reduce.result(out.chunk)):
            if out.chunk not in self._sums:  # else it is passed on with its owner's signature
                self._sums[out.chunk] = context.proofs.sign_sum(_order(message), out.chunk, result)
            message = replace(message, signed=self._sums[out.chunk])
        context.send(out.to, message, (out.values,))

    def _complete(self) -> None:
        """End a spoilt round, or keep the average of a complete one. Do nothing while slices are missing."""
        reduce = self._reduce
        order = self.order
        if reduce is not None and reduce.spoilt_by:
            self._culprits = (reduce.spoilt_by,)
            self.overdue("reduce", "")
            self.stop()
        if reduce is None or order is None or not reduce.complete:
            return
        self._context.timeouts.done(self._context.now, ("reduce",))
        if self._refuses(self._rules.refusal(reduce, order)):
            return
        digest = reduce.digest
        sums = tuple(self._sums[chunk] for chunk in sorted(self._sums))
        result = (digest, reduce.sum_of_squares, reduce.average, reduce.hashes)
        self._remember(CompletedAverage(order.step, *result, self._cut_for, sums, codes=reduce.codes))

    def _remember(self, done: CompletedAverage) -> None:
        self._is_attempt_done = True
        assert self.order is not None
        self._keep(replace(done, length=self.order.length))

    def _keep(self, done: CompletedAverage) -> None:
        """Store an average as the newest one, and drop the oldest beyond `MAX_AVERAGES`."""
        self._rounds.pop(done.digest, None)
        self._only_codes.discard(done.digest)
        self._rounds[done.digest] = done
        if len(self._rounds) > MAX_AVERAGES:
            del self._rounds[next(iter(self._rounds))]


def _order(message: GradientSlice) -> Order:
    """Return the order that began the slice's round."""
    return message.slot, message.ballot, message.number
