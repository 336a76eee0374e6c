"""The order that a run's owner signs to change settings while the run trains, and the limits on such changes.

`tessera set` signs it, and the message `ChangeSettings` brings it to the voters.
"""

from __future__ import annotations

from dataclasses import dataclass

MAX_CHANGES = 512
"""The roster has all changes of a run, so their number is limited. A resume begins with none."""
MAX_SETTINGS_BYTES = 4096


@dataclass(frozen=True)
class ChangeOrder:
    """Allows one decision to change settings. The voters choose the step."""

    number: int
    """How many of the owner's changes the run has decided before, so that no order can be used twice."""
    settings: str
    """See `Change`."""
    signature: bytes = b""

    def text(self, run_id: str, config_hash: str) -> bytes:
        """Return the bytes that the owner signs. A resume changes the hash, so they count for one start of a run."""
        return f"tessera/set/1\n{run_id}\n{config_hash}\n{self.number}\n{self.settings}".encode()
