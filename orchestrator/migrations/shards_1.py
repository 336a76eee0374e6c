"""Reads token shards of version 1.

A block is 64 ids, the first id of the next block, and a CRC-32 that begins with the shard's hash plus the block's
number. That finds accidents, not forgeries.
"""

from __future__ import annotations

import zlib
from typing import Any

import numpy as np
import numpy.typing as npt

VERSION = 1
BLOCK = 64
"""The tokens of a block."""
_CRC_BYTES = 4


def stated_fingerprint(version: int, stated: str) -> str | None:
    """Return the fingerprint that a manifest states; None in later versions, whose manifests are hashed instead."""
    return stated if version == VERSION else None


def hashes_documents(version: int) -> bool:
    """Whether the hash of the source is that of its documents, and not of the parts that workers have read."""
    return version == VERSION


class Blocks:
    """The blocks of one shard, like `shard_format.Blocks`. `shard_hash` is a hash of its ids."""

    tokens_each = BLOCK

    def __init__(self, tokens: int, dtype: np.dtype[Any], shard_hash: str) -> None:
        self.layout = block_type(dtype)
        self._shard_hash = shard_hash

    def ids(self, content: bytes, first_block: int) -> npt.NDArray[Any] | None:
        """Return the ids of whole blocks, with the first one of the next; None if a block is damaged."""
        rows = np.frombuffer(content, self.layout)
        if not np.array_equal(rows["crc"], checksums(rows, self._shard_hash, first_block)):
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
