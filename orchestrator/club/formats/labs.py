"""What a notice says about the cards of labs, and the cuts with which they may train. Later notices repeat it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from actors.membership.view import Member
from orchestrator.planning.machines.box import Degrees
from sharding.local_config import Ranks

AUTOMATIC = ("activation_checkpointing", "compile")
"""The `local` settings that a plan can leave to each machine, by the value `auto`."""


@dataclass(frozen=True)
class SeatPlan:
    """The box for which a stage was cut."""

    cards: Ranks
    """The number of its cards, or of its ranks on a processor."""
    degrees: Degrees
    on_gpu: bool = True
    card_bytes: int = 0
    """The memory of each card; 0 if it is not known."""


@dataclass(frozen=True)
class SignedCut:
    """A cut with which a majority of the labs may begin a run without the host, who has signed it in advance."""

    founders: tuple[Member, ...]
    """The participant of each stage. A lab's second stage has the name of a further machine, such as `east-2`."""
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
