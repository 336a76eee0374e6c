"""What the run's owner signs to let a convicted member take part again.

`evidence.py` has what convicts a member, and `shared/pardons.py` the rules by which a decision takes up a pardon.
"""

from __future__ import annotations

from dataclasses import dataclass

MAX_PARDONED = 64
"""Every decision has the newest pardon of each member, so their number is limited."""


@dataclass(frozen=True)
class Pardon:
    """Lifts a conviction. Evidence does not expire, so a pardon also voids all evidence up to a step."""

    peer: str
    step_id: int
    signature: bytes = b""

    def text(self, run_id: str) -> bytes:
        """Return the bytes that the owner signs."""
        return f"tessera/pardon/1\n{run_id}\n{self.peer}\n{self.step_id}".encode()
