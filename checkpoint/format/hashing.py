"""Content hashes: BLAKE3 with 32 bytes, one for each small file, and one for each block of a data file.

With a hash for each block, a reader of a range verifies only the blocks that it reads.
"""

from __future__ import annotations

from collections.abc import Sequence

from blake3 import blake3

DIGEST_BYTES = 32


def digest(data: bytes | bytearray | memoryview) -> str:
    """Return the hash of `data` as a hexadecimal string."""
    return blake3(data).hexdigest()


def block_digests(data: bytes | bytearray | memoryview, block_bytes: int) -> tuple[str, ...]:
    """Return the hash of each block. The last block may be shorter."""
    view = memoryview(data)
    return tuple(digest(view[at : at + block_bytes]) for at in range(0, len(view), block_bytes))


def wrong_blocks(data: bytes | memoryview, first: int, block_bytes: int, expected: Sequence[str]) -> list[int]:
    """Return the numbers of the blocks whose hash differs from the expected one.

    Args:
        data: whole blocks, from the start of block `first`.
        first: number of the first block in the file.
        block_bytes: size of a block.
        expected: hashes of all blocks of the file.
    """
    actual = block_digests(data, block_bytes)
    return [first + i for i, block_hash in enumerate(actual) if block_hash != expected[first + i]]
