"""Keeps a faulty or cheating replica from spoiling its stage's average with a gradient of the wrong size.

A replica's *part* is its contribution to the average, and travels in *slices*. Each slice declares the whole part's
norm, and how many microbatches are in it. During the all-reduce, `ReplicaRound` calls `CheckedPartRules`, which has
`PartSizes` compare each declared norm with the other parts, and with the slices that arrive. A *round* here is one
attempt at the average.

A part that is too large or too small is not clipped, as a loss spike can cause it: the round is refused, the leader
leaves that replica out, and others compute its microbatches again. If they get as large a part, it is accepted. So
results stay exact. Only the flowing rounds of open runs clip parts instead. There are three special cases:

- In a *lesson* (`train.objective=teach`), parts are only held to what they declare. Its microbatches differ by orders
  of magnitude: a distilled one has no gradient at first, and learned rows have hardly any at the end.
- A large stage averages on a *grid*, where a replica knows only the parts of its row and column. It refuses sums that
  exceed a whole stage of those.
- With local steps, the limit grows with the number of steps in which a replica has worked. That number comes from the
  leader's order. In a large mesh the replica declares it, and it counts at most up to its microbatches and the round's
  length.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from actors.run_events.checks import PartRefused
from actors.steps.averaging.allreduce import AllReduce
from actors.steps.averaging.formats import AverageFormat
from actors.steps.averaging.messages import AllReducePhase, GradientSlice, PartSize
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.receipts import Work
from actors.steps.rounds.part_rules import ExactPartRules, Refusal, Replica
from actors.steps.shared.arrays import Chunk, Float32, sum_of_squares
from actors.steps.shared.step_state import StepContext

# A part may be as large as all others together, but the limit is between `LEAST` and `MOST` times the largest other.
# Honest parts of a few microbatches are twice the largest in one step of twenty, and each refusal costs a step.
# So members that trust each other always allow the most: they look for faulty devices, and not for careful cheats.
LEAST = 3.0
MOST = 8.0

COLD = 10.0
"""A replica that has just fetched its state has no momentum. Others' local steps are up to this many times as long."""

REFUTED = 4.0
"""An absurd part is proven wrong if it is this many times as large as the average that was committed without it."""

# A part below `SMALL` times the smallest other is computed again. Below `ZERO`, it counts against its sender.
SMALL = 1e-3
ZERO = 1e-5

SLACK = 1.5
"""The factor by which a measured norm may exceed its limit, to allow for rounding."""
EPSILON = 1e-20
"""Added to such a limit, which may be 0."""
HISTORY = 8
"""How many of this replica's committed parts are remembered. New parts are compared with those, too."""
MIN_KNOWN = 3
"""How many parts, own earlier ones included, a replica of a grid needs to estimate the largest possible sum."""
MEASURED_STEPS = 100
"""The number of steps for which rounded slices are measured after an average was larger than its parts."""


def steps_of(work: Iterable[int], num_microbatches: int) -> int:
    """Return to how many steps of a round these microbatches belong; at least one."""
    return max(1, len({index // num_microbatches for index in work}))


def largest_like(known: PartSize, count: int, steps: int = 1, length: int = 1) -> float:
    """Scale a `known` part to `count` microbatches, and return the largest norm that it can then have.

    A sum of n gradients grows like n if they are equal, and like sqrt(n) if they are unrelated.

    With local steps, a part is the replica's share of the round's microbatches times the distance that its weights
    have moved. That distance grows with the `steps` that it has taken in the round of `length` steps.
    """
    ratio = count / known.count
    local_ratio = ratio * known.length / length * steps / known.steps
    return known.norm * max(ratio, math.sqrt(ratio), local_ratio)


def smallest_like(known: PartSize, count: int) -> float:
    """Scale a `known` part to `count` microbatches, and return the smallest norm that it can then have.

    With local steps, fewer microbatches also mean fewer steps, hence the square.
    """
    return known.norm * min((count / known.count) ** 2, math.sqrt(count / known.count))


class PartSizes:
    """Tracks the declared and measured sizes of a stage's parts, and decides whether this replica refuses a round.

    A round calls `begin`, then `declare` and `add_slice` as slices arrive. `refused` judges the round when all parts
    are declared, and again when the average is complete. `accept` follows, and `committed` after the decision.

    There are two thresholds. A part that *stands out* (`LEAST`, `MOST`, `SMALL`) is refused, and its work is repeated.
    A part that is *absurd* (`MOST`, `ZERO`) may also count against its sender. With only two replicas, neither knows
    who is wrong, so an absurd part is reported as a dispute, and the round goes on.

    Args:
        context: shared state.
        accuse: called with a replica that has sent more than it has declared.
        dispute: called with the only other replica if the sizes of the two parts are absurd.
    """

    def __init__(self, context: StepContext, accuse: Callable[[str], None], dispute: Callable[[str], None]) -> None:
        self._context = context
        self._accuse = accuse
        self._dispute = dispute
        self._history: deque[PartSize] = deque(maxlen=HISTORY)
        self._measured_until = -1
        self._group: tuple[str, ...] = ()
        self._on_grid = False
        self._counts: dict[str, int] = {}
        """The number of microbatches of each replica of the group, if the leader's order has all."""
        self._steps: dict[str, int] = {}
        """The number of steps in which each replica in `_counts` has worked."""
        self._total = 0
        self._length = 1
        self._parts: dict[str, PartSize] = {}
        """The parts of the round under way, this replica's included."""
        self._measured: dict[tuple[str, bool], float] = defaultdict(float)
        """(Sender, whether the slices are sums of several parts) -> the sum of their squares in this round."""
        self._chunks: set[tuple[str, bool, int]] = set()
        self.forget_step()

    def forget_step(self, *, with_history: bool = False) -> None:
        """Forget what was declared, refused and accepted, because other work begins."""
        self._declared: dict[str, PartSize] = {}
        """Replica -> the newest size that it has declared in this step."""
        self._group_sizes: set[int] = set()
        """The numbers of replicas with which rounds of this step have begun."""
        self._refused: dict[str, float] = {}
        """Replica -> norm of its refused part."""
        self._accepted: dict[str, tuple[PartSize, float]] = {}
        """Digest of an average -> this replica's part of it, and its norm."""
        if with_history:
            self._history.clear()

    # One round

    def begin(
        self,
        group: tuple[str, ...],
        own: PartSize,
        work: Work,
        total: int,
        *,
        on_grid: bool = False,
        resumes: bool = False,
    ) -> None:
        """Begin a round of `total` microbatches, with this replica's part `own`. `work` may omit other replicas.

        A round that `resumes` the last one goes on measuring, so that nobody gets a new allowance by a loss.
        """
        me = self._context.me.peer_id
        counts = {peer: len(work[peer]) for peer in group if peer in work}
        self._counts = counts if sum(counts.values()) == total else {}
        self._total = total
        self._steps = {peer: steps_of(work[peer], self._context.setup.num_microbatches) for peer in self._counts}
        self._length = own.length
        self._on_grid = on_grid
        self._group = group
        self._parts = {me: own}
        self._declared[me] = own
        if not resumes:
            self._group_sizes.add(len(group))
            self._measured.clear()
            self._chunks.clear()

    @property
    def own(self) -> PartSize:
        """What this replica declares."""
        return self._parts[self._context.me.peer_id]

    def heard(self, peer: str, part: PartSize | None) -> None:
        """Note the size that a replica of this stage declares in this step, in whichever round."""
        member = self._context.view.member(peer)
        if member is not None and member.stage == self._context.me.stage:
            self._declared[peer] = self._believable(part)

    def _believable(self, part: PartSize | None) -> PartSize:
        """Clamp a declared size to what is possible. A missing or invalid one gets an infinite norm."""
        if part is None or not 0 <= part.count <= self._context.most_microbatches:
            return PartSize(0, math.inf)
        longest = self._context.most_microbatches // self._context.setup.num_microbatches
        length = self._length if self._group_sizes else longest  # a slice may come before the leader's order
        steps = max(1, min(part.steps, part.count, length))
        return PartSize(part.count, part.norm if 0 <= part.norm < math.inf else math.inf, steps, length)

    def declare(self, peer: str, part: PartSize | None) -> bool:
        """Note the size that a replica declares for this round. Return whether it was the last one missing."""
        if peer in self._parts or peer not in self._group:
            return False
        part = self._believable(part)
        count = min(part.count, self._counts.get(peer, self._total))
        self._parts[peer] = replace(part, count=count, steps=self._steps.get(peer, part.steps))
        return len(self._parts) == len(self._group)

    @property
    def measures_rounded(self) -> bool:
        """Whether it is worth decoding rounded slices a second time."""
        return self._on_grid or self._context.step < self._measured_until

    def add_slice(self, peer: str, chunk: int, squares: float, *, is_sum: bool) -> None:
        """Add a slice with this sum of squares to what has come from its sender."""
        if peer in self._parts and (peer, is_sum, chunk) not in self._chunks:
            self._chunks.add((peer, is_sum, chunk))
            self._measured[peer, is_sum] += squares

    def overflows(self, peer: str) -> bool:
        """Whether a replica of a grid has sent more than all parts of the stage can add up to.

        Nobody there knows all parts. The first receiver has to refuse such a slice, or it is blamed for passing it on.
        """
        if not self._on_grid or self._is_repeated or self._is_lesson or not math.isfinite(self.own.norm):
            return False
        known = [size for other, size in self._parts.items() if other != peer and size.count] + list(self._history)
        if len(known) < MIN_KNOWN or not self._knows_whole_rounds(known):
            return False
        squares = max(self._measured.get((peer, is_sum), 0.0) for is_sum in (False, True))
        largest = max(largest_like(size, self._total, self._length, self._length) for size in known)
        return math.sqrt(squares) > SLACK * largest + EPSILON

    @property
    def _is_lesson(self) -> bool:
        return self._context.setup.train.teaches

    @property
    def _is_repeated(self) -> bool:
        """Whether this replica lacks some parts, as in a grid, and the step was tried with over two group sizes.

        Sizes are not judged then: a spike that is recomputed lands in another row, which has not seen the first one.
        """
        return len(self._parts) < len(self._group) and len(self._group_sizes) > 2

    def _knows_whole_rounds(self, known: Iterable[PartSize]) -> bool:
        """Whether these parts say how large one can be. That of a replica which has come late in a round does not."""
        if not self._context.setup.averaging.has_local_steps or len(self._history) > 1:
            return True
        # One part has to have at least half of an equal share of the microbatches.
        return any(2 * size.count * len(self._group) >= self._total for size in known)

    def refused(self, squares: float | None = None) -> tuple[str, ...] | None:
        """Judge the round. Return None if it may continue; else the replica that spoils it, or () if unknown.

        `squares` is the average's sum of squares, once the average is complete.
        """
        me = self._context.me.peer_id
        if not math.isfinite(self.own.norm):  # the run diverges
            return None
        for peer, part in self._parts.items():
            sent_norm = math.sqrt(self._measured.get((peer, False), 0.0))  # of its own slices, without sums
            if peer != me and sent_norm > SLACK * part.norm + EPSILON:
                self._accuse(peer)
                return self._refuse(peer)
        # Rank the parts by their norm for one microbatch and step. A norm without any microbatch ranks as huge.
        scaled = {peer: size.norm / math.sqrt(size.count or 1e-9) / size.steps for peer, size in self._parts.items()}
        descending = sorted(scaled, key=lambda peer: -scaled[peer])
        working = [peer for peer in descending if self._parts[peer].count]
        # Only the largest part can stand out, or the largest or smallest of those that have microbatches.
        for peer in dict.fromkeys((descending[0], *working[:1], *working[-1:])):
            if peer != me and len(self._group) > 2 and self._stands_out(peer):
                return self._refuse(peer)
            if peer != me and len(self._group) == 2 and self._differs_absurdly(self._parts[peer]):
                self._dispute(peer)
        return None if squares is None else self._exceeding(math.sqrt(squares))

    def _differs_absurdly(self, part: PartSize) -> bool:
        """Whether the only other replica's part is absurd, compared with this replica's present and earlier parts."""
        known = [self.own, *self._history]
        # A slow replica may know only a microbatch or two, whose gradients can be small by chance.
        knows_enough = sum(size.count for size in known) > MIN_KNOWN and self._knows_whole_rounds(known)
        is_cold = self._context.setup.averaging.has_local_steps and not self._history and self._context.step > 0
        if is_cold and part.norm > self.own.norm:
            known = [replace(self.own, norm=COLD * self.own.norm)]
        return self._is_absurd(part, known) and (part.norm < self.own.norm or knows_enough)

    def _stands_out(self, peer: str) -> bool:
        """Whether a replica's part is so much larger or smaller than the others that it has to be computed again."""
        part = self._parts[peer]
        others = [size for other, size in self._parts.items() if other != peer and size.count]
        known = [*others, *self._history]
        # This part may repeat the microbatches of a refused one, and is then allowed to be as unusual.
        refused_norms = [norm for other, norm in self._refused.items() if other != peer]
        if not known or self._is_repeated:
            return False
        if self._is_lesson:
            return math.isinf(part.norm)
        largest = max(largest_like(size, part.count, part.steps, part.length) for size in known)
        together = sum(largest_like(size, part.count, part.steps, part.length) for size in others)
        allowed = MOST * largest if self._context.is_trusted else min(together, MOST * largest)
        limit = max(LEAST * largest, allowed, LEAST * max(refused_norms, default=0.0))
        is_small = part.norm < SMALL * min(smallest_like(size, part.count) for size in known)
        is_large = part.norm > limit and (math.isinf(part.norm) or self._knows_whole_rounds(known))
        return is_large or (is_small and not refused_norms)

    def _exceeding(self, norm: float) -> tuple[str, ...] | None:
        """Refuse an average whose `norm` exceeds that of its parts together, and blame the sender of the largest sums.

        Rounded slices are measured from then on, to find the cause.
        """
        context = self._context
        parts = self._parts.values()
        unknown_count = self._total - sum(size.count for size in parts) if len(parts) < len(self._group) else 0
        unknown_norm = max(
            (largest_like(size, max(0, unknown_count), self._length, self._length) for size in parts if size.count),
            default=math.inf,
        )
        if not norm > SLACK * (sum(size.norm for size in parts) + unknown_norm) + EPSILON:
            return None
        self._measured_until = context.step + context.setup.averaging.interval + MEASURED_STEPS
        if len(parts) < len(self._group):  # those who get the other parts judge them, and see `overflows`
            return None
        squares_of_sums = {peer: squares for (peer, is_sum), squares in self._measured.items() if is_sum}
        return (max(squares_of_sums, key=lambda peer: squares_of_sums[peer]),) if squares_of_sums else ()

    def refuse_sum(self, peer: str) -> tuple[str, ...]:
        """Tell the user of a replica that `overflows`; return it as the culprit."""
        self._context.notify(PartRefused(self._context.step, self._context.named(peer)))
        return (peer,)

    def _refuse(self, peer: str) -> tuple[str, ...]:
        context = self._context
        if peer not in self._refused:
            context.notify(PartRefused(context.step, context.named(peer)))
        self._refused[peer] = self._parts[peer].norm
        return (peer,)

    def accept(self, digest: str, squares: float) -> None:
        """Remember a complete average that may be committed, for `committed`."""
        self._accepted[digest] = (self.own, math.sqrt(squares))

    # After the commit

    def _is_absurd(self, part: PartSize, known: Iterable[PartSize]) -> bool:
        """Whether a part is over `MOST` times the largest known one or under `ZERO` times the smallest, both scaled."""
        working = [size for size in known if size.count]
        if not working or (self._is_lesson and math.isfinite(part.norm)):
            return False
        too_large = part.norm > MOST * max(largest_like(size, part.count, part.steps, part.length) for size in working)
        return too_large or part.norm < ZERO * min(smallest_like(size, part.count) for size in working)

    def has_worked(self, peer: str) -> bool:
        """Whether a replica has declared any microbatches in this step."""
        return peer in self._declared and self._declared[peer].count > 0

    @property
    def is_own_absurd(self) -> bool:
        """Whether any other replica may hold this one's last part against it."""
        me = self._context.me.peer_id
        own = self._declared.get(me)
        others = [size for peer, size in self._declared.items() if peer != me]
        return own is not None and any(self._is_absurd(own, [size]) for size in (*others, *self._history))

    def committed(self, digest: str) -> list[str]:
        """Add the own part of a committed average to the history. Return the replicas whose parts it proves wrong."""
        if digest not in self._accepted:
            return []
        own, norm = self._accepted[digest]
        if own.count and math.isfinite(own.norm):
            self._history.append(own)
        return [
            peer
            for peer, part in self._declared.items()
            if self._is_absurd(part, self._history) and not ZERO * norm <= part.norm <= REFUTED * norm
        ]


class CheckedPartRules(ExactPartRules):
    """Averages all parts unchanged, like `ExactPartRules`, but refuses the round if a part has an unusual size.

    Over the encrypted links, the round calls `all_reduce`, `refusal_of_slice` for each slice, and `refusal`. Over
    direct links it sees no slices, and calls `declare`, `refusal_of_parts` and `refusal_of_average` instead.
    """

    def __init__(self, context: StepContext, replica: Replica, sizes: PartSizes) -> None:
        super().__init__(context, replica)
        self._sizes = sizes
        self._judged_format: AverageFormat | None = None
        """The format of this round; None if it is not judged, because the step only prepares the codec."""

    def heard(self, peer: str, message: GradientSlice) -> None:
        """Note the size that a slice's sender declares."""
        if message.step_id == self._context.step_id:
            self.heard_part(peer, message.part)

    def all_reduce(
        self, order: StartAveraging, values: Float32, squares: float, format_: AverageFormat, final: Sequence[Chunk]
    ) -> AllReduce:
        """Begin the all-reduce, and the check of the sizes."""
        context = self._context
        self._judged_format = None if context.setup.codec_steps.prepares(order.step) else format_
        if self._judged_format is not None:
            self._begin(order, squares, resumes=bool(final))
        return super().all_reduce(order, values, squares, format_, final)

    def _begin(self, order: StartAveraging, squares: float, *, resumes: bool = False) -> None:
        context = self._context
        group, grid = context.mesh.seated(order.groups[context.me.stage], order.weights_of(context.me.stage))
        work = order.work.get(context.me.peer_id, ())
        own = PartSize(len(work), math.sqrt(squares), steps_of(work, context.setup.num_microbatches), order.length)
        total = order.length * context.setup.num_microbatches
        self._sizes.begin(group, own, order.work, total, on_grid=grid is not None, resumes=resumes)

    def outgoing(self, message: GradientSlice, values: Chunk, hashed: bytes = b"") -> GradientSlice:
        """Declare the part's size, if that is checked."""
        return message if self._judged_format is None else replace(message, part=self._sizes.own)

    def measurement(self, message: GradientSlice, array: Any) -> Callable[[], float] | None:
        """Return how to get a slice's sum of squares. Rounded slices are decoded only on a grid or under suspicion."""
        if self._judged_format is None:
            return None
        sizes = self._sizes
        format_ = self._judged_format
        chunk = message.chunk
        is_measured = sizes.measures_rounded or not format_.rounds
        if not (is_measured and 0 <= chunk < format_.count and format_.fits(chunk, array)):
            return None

        def measure() -> float:
            with np.errstate(invalid="ignore"):
                return sum_of_squares(format_.values(chunk, array))

        return measure

    def refusal_of_slice(self, peer: str, message: GradientSlice, array: Any, squares: float | None = None) -> Refusal:
        """Note the size of a slice and of its sender's part. Judge the round when the last part becomes known."""
        if self._judged_format is None:
            return None
        sizes = self._sizes
        are_all_known = sizes.declare(peer, message.part)
        if squares is None and (measure := self.measurement(message, array)):
            squares = measure()
        if squares is not None:
            sizes.add_slice(peer, message.chunk, squares, is_sum=message.phase is not AllReducePhase.SCATTER)
            if sizes.overflows(peer):
                return sizes.refuse_sum(peer)
        return sizes.refused() if are_all_known else None

    def refusal_so_far(self) -> Refusal:
        """Judge the chunks that are kept, so that a replica which has sent too much cannot escape by leaving."""
        return None if self._judged_format is None else self._sizes.refused()

    def refusal(self, reduce: AllReduce, order: StartAveraging) -> Refusal:
        """Refuse the complete average if it does not fit the declared sizes."""
        if self._judged_format is None:
            return None
        return self.refusal_of_average(reduce.digest, reduce.sum_of_squares)

    def declare(self, order: StartAveraging, squares: float) -> PartSize:
        """Begin the check of an average over direct links, and return this replica's size."""
        self._begin(order, squares)
        return self._sizes.own

    def heard_part(self, peer: str, part: PartSize | None) -> None:
        """Note the size that a replica declares."""
        if part is not None:
            self._sizes.heard(peer, part)

    def refusal_of_parts(self, parts: Mapping[str, PartSize | None]) -> Refusal:
        """Note all declared sizes, and refuse the round if a part stands out."""
        for peer, part in parts.items():
            self._sizes.declare(peer, part)
        return self._sizes.refused()

    def refusal_of_average(self, digest: str, squares: float) -> Refusal:
        """Refuse the complete average if it does not fit the declared sizes."""
        culprits = self._sizes.refused(squares)
        if culprits is None:
            self._sizes.accept(digest, squares)
        return culprits
