"""The microbatches that a shard has worked on since the last commit."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from sharding.engine.passes import Microbatch
from sharding.parallel.weight_gradients import Key


@dataclass
class StepWork:
    """Which microbatches wait for their backward pass, and which are in the accumulated gradient."""

    in_flight: dict[Key, Microbatch] = field(default_factory=dict)
    counted: set[Key] = field(default_factory=set)
    stepped: int = 0
    """This many of the counted ones have gone into inner steps."""

    @property
    def with_graphs(self) -> int:
        """The number of microbatches in flight whose forward pass need not be repeated."""
        return sum(microbatch.y.requires_grad for microbatch in self.in_flight.values())

    @property
    def room_taken(self) -> int:
        """The bytes of a card's room that the microbatches in flight have."""
        return sum(_room_taken(microbatch) for microbatch in self.in_flight.values())

    def drop_graphs(self) -> None:
        """Call this when the weights are written to: the forward passes in flight then have to be repeated."""
        self.in_flight = {key: replace(one, y=one.y.detach()) for key, one in self.in_flight.items()}

    def clear(self) -> None:
        """Forget all microbatches."""
        self.in_flight = {}
        self.counted = set()
        self.stepped = 0


def _room_taken(microbatch: Microbatch) -> int:
    keeping = microbatch.context.keeping
    if microbatch.y.requires_grad:
        return keeping.nbytes
    return 0 if keeping.offloads else microbatch.x.nbytes + microbatch.y.nbytes
