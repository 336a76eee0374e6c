"""The hooks by which a kind of round decides how a replica adds the parts of an average, and which it refuses.

A replica's *part* is its contribution to its stage's average. It travels in *slices*, one message for each chunk of the
vector. `ReplicaRound` runs the all-reduce, and asks these rules at each stage of an attempt. The core's rules add all
parts as they are. Extensions judge them, and refuse an average that a member has spoilt.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

from actors.steps.averaging.allreduce import AllReduce
from actors.steps.averaging.formats import AverageFormat
from actors.steps.averaging.messages import GradientSlice, PartSize
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.signed_sum import SignedSum
from actors.steps.shared.arrays import Chunk, Float32, KeptGradient
from actors.steps.shared.part import Part
from actors.steps.shared.step_state import StepContext

Refusal = tuple[str, ...] | None
"""Those who have spoilt an average, as far as they are known; None if it is sound."""


@dataclass(frozen=True)
class CompletedAverage:
    """An average that this replica has finished, and keeps until a decision names it or the step ends."""

    step: int
    digest: str
    """The hash by which a decision names it."""
    sum_of_squares: float
    average: Float32 | KeptGradient
    hashes: tuple[bytes, ...]
    """The hashes of the chunks in which the replicas have added it."""
    replicas: int
    sums: tuple[SignedSum, ...] = ()
    """The signed sums, in a signed round."""
    length: int = 1
    """Steps that it stands for."""
    codes: tuple[Chunk, ...] = ()
    """The bytes of a rounded average's chunks, from which `average` was decoded."""
    other_sums: tuple[slice, Float32] | None = None
    """The place and the values of a codec's sums that `average` lacks, because it is shared with another result."""

    def exchange_sums(self) -> None:
        """Swap `other_sums` with the values at their place in the vector. A second call undoes that."""
        if self.other_sums is not None and not isinstance(self.average, KeptGradient):
            place, sums = self.other_sums
            present = self.average[place].copy()
            self.average[place] = sums
            sums[:] = present


class Replica(Protocol):
    """What `PartRules` may use of their `ReplicaRound`."""

    def known(self, digest: str) -> CompletedAverage | None:
        """Return the complete average with that digest."""


class PartRules(Part, ABC):
    """The rules of one kind of round. `ReplicaRound` also passes on the hooks `decided` and `shards_lost`.

    For each attempt at an average, it calls:

        cut_for ─> all_reduce ─> for each slice that leaves: outgoing
                              ─> for each that arrives: heard ─> takes ─> measurement ─> refusal_of_slice ─> took
            ─> refusal ─> stop ─> finish

    A docstring that states an occurrence ("A slice has come") is that of a notification, which does nothing by default.
    """

    lone_replica_keeps_gradient: ClassVar[bool]
    """Whether a stage's only replica need not take its gradient out of the shards."""

    def __init__(self, context: StepContext, replica: Replica) -> None:
        super().__init__(context)
        self._replica = replica

    @property
    def worth_resuming_s(self) -> float:
        """An average that has run for less time begins anew after a loss."""
        return self._context.setup.min_timeout_s

    def heard(self, peer: str, message: GradientSlice) -> None:
        """A slice has come, of any attempt."""

    @abstractmethod
    def cut_for(self, order: StartAveraging) -> int:
        """Return the number of replicas for which the chunks of a new average are cut."""

    def rounding_key(self, order: StartAveraging) -> tuple[int, int]:
        """Return the `key` that the all-reduce is going to have."""
        stage = self._context.me.stage
        group, _ = self._context.mesh.seated(order.groups[stage], order.weights_of(stage))
        return order.step, group.index(self._context.me.peer_id)

    @abstractmethod
    def all_reduce(
        self, order: StartAveraging, values: Float32, squares: float, format_: AverageFormat, final: Sequence[Chunk]
    ) -> AllReduce:
        """Begin an attempt with this replica's part, which has this sum of squares, after the `final` chunks."""

    def is_signed(self, message: GradientSlice, values: Chunk) -> bool:
        """Whether a slice's sender signs the hash of its values."""
        return False

    @abstractmethod
    def outgoing(self, message: GradientSlice, values: Chunk, hashed: bytes = b"") -> GradientSlice:
        """Return a slice with what this replica declares about it. `hashed` is its hash, if that is known."""

    def takes(self, peer: str, message: GradientSlice, array: Any, hashed: bytes = b"") -> bool:
        """Whether a slice of this attempt is for the all-reduce. `hashed` is its hash, if that is known."""
        return True

    def measurement(self, message: GradientSlice, array: Any) -> Callable[[], float] | None:
        """Return how to get the sum of the squares of such a slice, in any thread; None if no judgement needs it."""
        return None

    def refusal_of_slice(self, peer: str, message: GradientSlice, array: Any, squares: float | None = None) -> Refusal:
        """Judge such a slice before it is added. `squares` is the result of its `measurement`, if that has been run."""
        return None

    def took(self, message: GradientSlice) -> None:
        """The all-reduce has had a slice."""

    def refusal_so_far(self) -> Refusal:
        """Judge the chunks that another attempt is about to keep."""
        return None

    @abstractmethod
    def refusal(self, reduce: AllReduce, order: StartAveraging) -> Refusal:
        """Judge the complete average."""

    # An average over direct links has no slices, and calls these instead.

    def declare(self, order: StartAveraging, squares: float) -> PartSize | None:
        """Begin an attempt with this replica's part, and return what it declares about that."""
        return None

    def heard_part(self, peer: str, part: PartSize | None) -> None:
        """A replica has declared its part in this step, for any attempt."""

    def refusal_of_parts(self, parts: Mapping[str, PartSize | None]) -> Refusal:
        """Judge what all other replicas have declared for this attempt."""
        return None

    def refusal_of_average(self, digest: str, squares: float) -> Refusal:
        """Judge the complete average."""
        return None

    def stop(self) -> None:
        """The attempt has ended."""

    def finish(self, order: StartAveraging, done: CompletedAverage, report: Callable[[CompletedAverage], None]) -> None:
        """Call `report` with the average that may be committed, now or later. Each order may ask again."""
        report(done)

    @property
    def probed_by(self) -> tuple[str, ...]:
        """The value of `ReadyToCommit.probed_by` for this round."""
        return ()

    def sketches(self, order: StartAveraging, average: Float32) -> tuple[tuple[float, ...], ...]:
        """Return `ReadyToCommit.sketches`."""
        return ()


class ExactPartRules(PartRules):
    """The rules of an exact round, in which all parts are added as they are."""

    lone_replica_keeps_gradient = True

    def cut_for(self, order: StartAveraging) -> int:
        """Return the size of the stage's group."""
        return len(order.groups[self._context.me.stage])

    def all_reduce(
        self, order: StartAveraging, values: Float32, squares: float, format_: AverageFormat, final: Sequence[Chunk]
    ) -> AllReduce:
        context = self._context
        group, grid = context.mesh.seated(order.groups[context.me.stage], order.weights_of(context.me.stage))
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
        return message

    def refusal(self, reduce: AllReduce, order: StartAveraging) -> Refusal:
        return None
