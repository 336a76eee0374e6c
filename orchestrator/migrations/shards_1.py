"""Reads the blocks of token shards of version 1.

A block is 64 ids, the first id of the next block, and a CRC-32 that begins with the shard's hash plus the block's
number. That finds accidents, not forgeries.
"""

from __future__ import annotations

import zlib
from typing import Any

import numpy as np
import numpy.typing as npt

BLOCK = 64
"""The tokens of a block."""
_CRC_BYTES = 4


def block_bytes(dtype: np.dtype[Any]) -> int:
    """Return the size of a block."""
    return (BLOCK + 1) * dtype.itemsize + _CRC_BYTES


def shard_bytes(tokens: int, dtype: np.dtype[Any]) -> int:
    """Return the size of the file of a shard with this many tokens of its own."""
    return -(-tokens // BLOCK) * block_bytes(dtype)


def unpacked(content: bytes, dtype: np.dtype[Any], shard_hash: str, first_block: int) -> npt.NDArray[Any] | None:
    """Return the ids of whole blocks, with the first one of the next; None if a block is damaged."""
    rows = np.frombuffer(content, block_type(dtype))
    if not np.array_equal(rows["crc"], checksums(rows, shard_hash, first_block)):
        return None
    return np.append(rows["ids"][:, :BLOCK], rows["ids"][-1, BLOCK:])


def block_type(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the layout of a block."""
    return np.dtype([("ids", dtype, BLOCK + 1), ("crc", "<u4")])


def checksums(rows: npt.NDArray[Any], shard_hash: str, first_block: int) -> npt.NDArray[Any]:
    """Return what these blocks should have as their checksums."""
    raw = rows.view(np.uint8).data
    size = rows.itemsize
    seed = int(shard_hash[:8], 16) + first_block
    sums = (zlib.crc32(raw[n * size : (n + 1) * size - _CRC_BYTES], (seed + n) % 2**32) for n in range(len(rows)))
    return np.fromiter(sums, np.uint32, len(rows))
