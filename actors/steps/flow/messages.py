"""What members and voters tell each other in a flowing round."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.planned_route import PlanNumber
from actors.steps.schema.message import Message, StepMessage


@dataclass(frozen=True)
class PassLog(StepMessage):
    """To the leader, and in a small mesh to all voters: some passes that the sender has computed with equal weights.

    Logs may be lost, repeated or reordered. The receiver has all of them when its passes add up to `total`.
    """

    step_id: int
    opening: PlanNumber
    process: tuple[int, int]
    """The sender's generation and restart count. Another process does not continue the log."""
    place: int
    """The step of the round whose inner step the sender had not taken yet, from 0 on."""
    forwards: tuple[int, ...]
    counted: tuple[int, ...]
    losses: tuple[float, ...]
    """On the last stage, the loss of each counted microbatch."""
    total: int
    """The sender's passes in the round so far, in both directions."""
    newest_place: int
    """The place of the passes that follow, until another log says otherwise."""
    is_cold: bool
    """Whether the sender has begun the round without moments."""
    is_closed: bool = False
    """Whether no pass follows."""
    is_void: bool = False
    """Whether the sender has lost this work, and waits for the next round."""


@dataclass(frozen=True)
class LeftOut(Message):
    """From the leader to a member: why its work does not count, and what it has to expect."""

    step: int
    reason: str
