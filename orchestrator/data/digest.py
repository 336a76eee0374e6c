"""The hash function of all fingerprints in this package."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable


def digest(*parts: str | bytes) -> str:
    """Return the BLAKE2b hash of the parts as 32 hexadecimal characters. ("ab", "c") and ("a", "bc") differ."""
    return digest_all(parts)


def digest_all(parts: Iterable[str | bytes]) -> str:
    """Return the hash that `digest` gives, for a stream of parts that does not fit into memory."""
    running = RunningDigest()
    for part in parts:
        running.add(part)
    return running.hex()


class RunningDigest:
    """Computes a `digest` incrementally."""

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=16)

    def add(self, part: str | bytes) -> None:
        """Add one part, preceded by its length."""
        raw = part.encode("utf-8", "surrogateescape") if isinstance(part, str) else part
        self._hash.update(len(raw).to_bytes(8, "little"))
        self._hash.update(raw)

    def hex(self) -> str:
        """Return the hash of all parts so far, 32 hexadecimal characters."""
        return self._hash.hexdigest()
