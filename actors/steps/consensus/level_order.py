"""What the run's owner signs to raise the level. It has no text, so it can name no program and no address."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class LevelOrder:
    """Allows a decision to raise the level of a run."""

    level: int
    without_absent: bool = False
    """Whether it may do so while members are away. They then have to upgrade before they come back."""
    signature: bytes = b""

    def text(self, run_id: str) -> bytes:
        """Return the bytes that the owner signs."""
        return f"tessera/level/1\n{run_id}\n{self.level}\n{self.without_absent:d}".encode()
