"""One replica's average in an exact round: all parts are added as they are, or one of unusual size ends it."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from actors.steps.averaging.allreduce import AllReduce
from actors.steps.averaging.formats import AverageFormat
from actors.steps.averaging.messages import AllReducePhase, GradientSlice, PartSize
from actors.steps.averaging.part_sizes import PartSizes, steps_of
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.core.arrays import Chunk, Float32, sum_of_squares
from actors.steps.core.step_state import StepContext
from actors.steps.rounds.shared.part_rules import PartRules, Refusal, Replica


class ExactPartRules(PartRules):
    """In a run that checks work, it compares the norms of the parts."""

    lone_replica_keeps_gradient = True

    def __init__(self, context: StepContext, replica: Replica) -> None:
        super().__init__(context, replica)
        self._judged: tuple[PartSizes, AverageFormat] | None = None
        """The norm check and the format of this round; None without checks, or if the step only prepares the codec."""

    def heard(self, peer: str, message: GradientSlice) -> None:
        """Note the size that its sender declares."""
        sizes = self._replica.sizes
        if sizes is not None and message.part is not None and message.step_id == self._context.step_id:
            sizes.heard(peer, message.part)

    def cut_for(self, order: StartAveraging) -> int:
        """All replicas of the group."""
        return len(order.groups[self._context.me.stage])

    def all_reduce(
        self, order: StartAveraging, values: Float32, squares: float, format_: AverageFormat, final: Sequence[Chunk]
    ) -> AllReduce:
        """Begin the check of the sizes, too."""
        context = self._context
        sizes = self._replica.sizes
        self._judged = None
        group, grid = context.mesh.seated(order.groups[context.me.stage], order.weights_of(context.me.stage))
        if sizes is not None and not context.setup.codec_steps.prepares(order.step):
            self._judged = sizes, format_
            work = order.work.get(context.me.peer_id, ())
            own = PartSize(len(work), math.sqrt(squares), steps_of(work, context.setup.num_microbatches), order.length)
            total = order.length * context.setup.num_microbatches
            sizes.begin(group, own, order.work, total, on_grid=grid is not None, resumes=bool(final))
        return AllReduce(
            group,
            context.me.peer_id,
            values,
            in_place=values.flags.writeable,
            format_=format_,
            key=order.step,
            weights=order.weights_of(context.me.stage),
            signed=order.signed,
            grid=grid,
            final=final,
            resumable=order.attempt_of(context.me.stage) is not None,
        )

    def outgoing(self, message: GradientSlice, values: Chunk, hashed: bytes = b"") -> GradientSlice:
        """Declare the part's size, if that is checked."""
        return message if self._judged is None else replace(message, part=self._judged[0].own)

    def measurement(self, message: GradientSlice, array: Any) -> Callable[[], float] | None:
        """Rounded slices are decoded for it only under suspicion."""
        if self._judged is None:
            return None
        sizes, format_ = self._judged
        chunk = message.chunk
        is_measured = sizes.measures_rounded or not format_.rounds
        if not (is_measured and 0 <= chunk < format_.count and format_.fits(chunk, array)):
            return None

        def measure() -> float:
            with np.errstate(invalid="ignore"):
                return sum_of_squares(format_.values(chunk, array))

        return measure

    def refusal_of_slice(self, peer: str, message: GradientSlice, array: Any, squares: float | None = None) -> Refusal:
        """Note the size of a slice and of its sender's part."""
        if self._judged is None:
            return None
        sizes = self._judged[0]
        are_all_known = sizes.declare(peer, message.part)
        if squares is None and (measure := self.measurement(message, array)):
            squares = measure()
        if squares is not None:
            sizes.add_slice(peer, message.chunk, squares, is_sum=message.phase is not AllReducePhase.SCATTER)
            if sizes.overflows(peer):
                return sizes.refuse_sum(peer)
        return sizes.refused() if are_all_known else None

    def refusal_so_far(self) -> Refusal:
        """Whoever has sent too much must not stay in the average by going before the last check."""
        return None if self._judged is None else self._judged[0].refused()

    def refusal(self, reduce: AllReduce, order: StartAveraging) -> Refusal:
        """The average has to fit the declared sizes."""
        if self._judged is None:
            return None
        sizes = self._judged[0]
        culprits = sizes.refused(reduce.sum_of_squares)
        if culprits is None:
            sizes.accept(reduce.digest, reduce.sum_of_squares)
        return culprits
