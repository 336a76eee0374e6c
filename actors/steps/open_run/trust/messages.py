"""What the leader of an open run tells a member about its faults."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.schema import Message


@dataclass(frozen=True)
class LeftOut(Message):
    """From the leader to a member: why its work does not count, and what it has to expect."""

    step: int
    reason: str
