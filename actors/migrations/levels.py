"""Protocol levels, as far as stored decisions have them.

Up to 0.12.0, a run named the level of the protocol in each decision, and its owner could raise it. Voters have signed
these fields, so they stay. No behaviour depends on them: a stored run of any level continues like a new one.
"""

from __future__ import annotations

from dataclasses import dataclass

FIRST_LEVEL = 10
"""The level of a decision that names none."""
LAST_LEVEL = 17
"""The level of 0.12.0. All new records name it, because they follow its rules."""
_SIGNATURE_BYTES = 64


@dataclass(frozen=True)
class LevelOrder:
    """The owner's signed permission, in the decision that has raised the level of a run."""

    level: int
    without_absent: bool = False
    signature: bytes = b""


def is_released_level(level: int, order: LevelOrder | None) -> bool:
    """Whether some release can have written these two fields of a decision.

    Voters must not ask for `LAST_LEVEL`: a new leader repeats a proposal that was accepted before the upgrade.
    """
    if order is not None and (order.level != level or len(order.signature) > _SIGNATURE_BYTES):
        return False
    return level in range(FIRST_LEVEL, LAST_LEVEL + 1)
