"""What a kind of round decides about one replica's average: how parts are added, and which are refused."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar

from actors.steps.averaging.allreduce import AllReduce
from actors.steps.averaging.formats import AverageFormat
from actors.steps.averaging.messages import GradientSlice, PartSize
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.core.arrays import Chunk, Float32
from actors.steps.core.part import Part

Refusal = tuple[str, ...] | None
"""Those who have spoilt an average, as far as they are known; None if it is sound."""


class PartRules(Part, ABC):
    """A `ReplicaRound` calls these methods for each attempt, in this order. It also passes on the hook `decided`."""

    lone_replica_keeps_gradient: ClassVar[bool]
    """Whether a stage's only replica need not take its gradient out of the shards."""

    def heard(self, peer: str, message: GradientSlice) -> None:
        """A slice has come, of any attempt."""

    @abstractmethod
    def cut_for(self, order: StartAveraging) -> int:
        """Return the number of replicas for which the chunks of a new average are cut."""

    @abstractmethod
    def all_reduce(
        self, order: StartAveraging, values: Float32, squares: float, format_: AverageFormat, final: Sequence[Chunk]
    ) -> AllReduce:
        """Begin an attempt with this replica's part, which has this sum of squares, after the `final` chunks."""

    @property
    @abstractmethod
    def declared(self) -> PartSize | None:
        """What this replica's slices say about its part."""

    def takes(self, peer: str, message: GradientSlice) -> bool:
        """Whether a slice of this attempt is for the all-reduce."""
        return True

    def refusal_of_slice(self, peer: str, message: GradientSlice, array: Any) -> Refusal:
        """Judge such a slice before it is added."""
        return None

    def took(self, message: GradientSlice) -> None:
        """The all-reduce has had a slice."""

    def refusal_so_far(self) -> Refusal:
        """Judge the chunks that another attempt is about to keep."""
        return None

    @abstractmethod
    def refusal(self, reduce: AllReduce, order: StartAveraging) -> Refusal:
        """Judge the complete average."""

    def stop(self) -> None:
        """The attempt has ended."""

    def sketches(self, order: StartAveraging, average: Float32) -> tuple[tuple[float, ...], ...]:
        """Return `ReadyToCommit.sketches`."""
        return ()
