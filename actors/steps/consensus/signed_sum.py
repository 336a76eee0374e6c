"""Signed sums, which show who is wrong when the replicas of a stage report different averages.

Each chunk of an average is added by one replica. In a repeated round, that replica signs its sum. Every replica then
shows the leader the signed sums that make up its average. An honest one always can, and signs one sum for a chunk.
"""

from __future__ import annotations

from dataclasses import dataclass

MAX_SIGNED_CHUNKS = 4096
"""A report has room for this many signed sums, which stand for a billion parameters. Larger stages sign none."""


@dataclass(frozen=True)
class SignedSum:
    """What the replica that has added a chunk says about the result."""

    chunks: int
    """Number of chunks of the whole average."""
    digest: bytes
    squares: float
    """Sum of the squares of its values."""
    signature: bytes = b""
