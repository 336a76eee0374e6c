"""The API keys of a run, as its owner signs them for the gateways of other participants."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.digests import digest

PREFIX = "tsk-"
"""Every API key begins with this."""
MAX_KEYS = 1000


@dataclass(frozen=True)
class KeyList:
    """All keys that work. It has only their hashes, so anybody may see it."""

    number: int = 0
    """A list replaces those with lower ones. 0: none is known."""
    keys: tuple[tuple[str, str], ...] = ()
    """Hash and name of each."""
    signature: bytes = b""
    """The owner's, of `text`."""

    def text(self, run_id: str) -> bytes:
        """Return what the owner signs."""
        return f"tessera/keys/1\n{run_id}\n".encode() + digest((self.number, self.keys))
