"""What a notice says about the cards of labs, and the cuts with which they may train. Later notices repeat it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any

from pydantic import Field

from actors.membership.view import Member
from actors.steps.consensus.schema import ADDED
from orchestrator.trustees.members import FURTHER_MACHINE
from sharding.local_config import Ranks
from sharding.plan.splits import Degrees

AUTOMATIC = ("activation_checkpointing", "compile")
"""The `local` settings that a plan can leave to each machine, by the value `auto`."""
LEAST_MEMORY = 0.8
"""The share of its declared memory that a card must have free. Data sheets round up, and the driver takes some."""


@dataclass(frozen=True)
class SeatPlan:
    """The box for which a stage was cut."""

    cards: Ranks
    """The number of its cards, or of its ranks on a processor."""
    degrees: Degrees
    on_gpu: bool = True
    card_bytes: int = 0
    """The memory of each card; 0 if it is not known."""
    node: Annotated[int, Field(exclude_if=lambda node: not node)] = field(default=0, metadata=ADDED)
    """In a `SignedCut`, the number of its node among the lab's. Stored signatures cover seats without this field."""
    cores: Annotated[int, Field(exclude_if=lambda cores: not cores)] = field(default=0, metadata=ADDED)
    """The CPU cores that its lab has declared for the node; 0 if it has not."""

    def fits(self, gpus: Sequence[int]) -> bool:
        """Whether it can run on a node whose GPUs have this much free memory."""
        return not self.on_gpu or (len(gpus) >= self.degrees.cards and min(gpus) >= LEAST_MEMORY * self.card_bytes)


@dataclass(frozen=True)
class SignedCut:
    """A cut with which a majority of the labs may begin a run without the host, who has signed it in advance."""

    founders: tuple[Member, ...]
    """The participant of each stage. A lab's further stages have the names of further machines, such as `east-2`."""
    founding: str
    """The host's `founding_signature` of them."""
    layers_per_stage: tuple[int, ...]
    seats: dict[str, SeatPlan]
    step_s: float
    """The predicted time of a step."""
    save_s: float = 0.0
    """The predicted time from a scheduler's notice until the checkpoint has its copies."""

    @property
    def layout(self) -> dict[str, Any]:
        """Its settings, by their keys."""
        return {"layout.stages": len(self.layers_per_stage), "layout.layers_per_stage": list(self.layers_per_stage)}


@dataclass(frozen=True)
class LabsPlan:
    """The plan by which the stages were cut."""

    seats: dict[str, SeatPlan]
    """The plan of each box, by the name of its participant."""
    automatic: tuple[str, ...] = ()
    """Those of `AUTOMATIC` that the plan has left to each machine."""
    declared: str = ""
    """The hash of the labs' declarations; empty if the host has gathered the machines in its lobby."""
    gain: tuple[str, ...] = ()
    """Sentences on what the labs gain by this cut."""
    cuts: tuple[SignedCut, ...] = ()
    """With `layout.majority_cuts`, all cuts that the labs have approved. Other notices are stored without the fields
    from here on."""
    switch_s: float = 0.0
    """The predicted time without training when the cut changes."""

    def nodes_of(self, lab: str) -> list[list[SeatPlan]]:
        """Return for each cut a seat of each node on which a lab has a stage."""
        if not self.cuts:
            return [list(own_plans(self.seats, lab).values())]
        by_node = ({seat.node: seat for seat in own_plans(cut.seats, lab).values()} for cut in self.cuts)
        return [list(seats.values()) for seats in by_node]


def own_plans(seats: Mapping[str, SeatPlan], lab: str) -> dict[str, SeatPlan]:
    """Return those of one lab, the one with its name first."""
    return {name: seats[name] for name in sorted(seats) if FURTHER_MACHINE.sub("", name) == lab}
