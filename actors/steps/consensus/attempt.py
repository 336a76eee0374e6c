"""How far a stage has got with its average."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.planned_route import PlanNumber


@dataclass(frozen=True)
class Attempt:
    """One attempt of a stage's replicas at their average. It can outlast the order and the slot that began it."""

    order: PlanNumber
    """Slot, ballot and number of the order that began it."""
    length: int
    """The steps of the round."""
    chunks: int
    """How many of the first chunks are final: at its start, in an order; by now, in a report."""
