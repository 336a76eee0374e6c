"""The file of a shard in format 2: blocks that each prove that they belong to it.

A block is 1,024 ids, the first id of the next block, and its audit path in the shard's Merkle tree (as in RFC 6962,
with BLAKE2b, and with zeros for the leaves up to a power of two). The manifest has the root. Samples are scattered over
all shards, so a list of hashes would be fetched for nearly each of them; with the path, a sample takes one request.
"""

from __future__ import annotations

import hashlib
from typing import Any

import numpy as np

from orchestrator.data.tokens.id_store import Tokens

BLOCK_TOKENS = 1024
"""More make the paths a smaller share, which is 11 % with ids of two bytes. Fewer waste less of a short sample."""
_HASH_BYTES = 16


def block_count(tokens: int) -> int:
    """Return the number of blocks of a shard with this many tokens of its own."""
    return -(-tokens // BLOCK_TOKENS)


def block_type(tokens: int, dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the layout of each block of such a shard. A path begins at the leaf."""
    depth = (block_count(tokens) - 1).bit_length()
    return np.dtype([("ids", dtype, BLOCK_TOKENS + 1), ("path", np.uint8, (depth, _HASH_BYTES))])


def pack_blocks(ids: Tokens, tokens: int) -> tuple[bytes, str]:
    """Return the file and the root of a shard. `ids` are its `tokens`, and the next one if there is any."""
    count = block_count(tokens)
    padded = np.zeros(count * BLOCK_TOKENS + 1, ids.dtype)
    padded[: len(ids)] = ids
    blocks = np.zeros(count, block_type(tokens, ids.dtype))
    blocks["ids"] = np.lib.stride_tricks.sliding_window_view(padded, BLOCK_TOKENS + 1)[::BLOCK_TOKENS]
    depth = blocks["path"].shape[1]
    level = [*map(_leaf, blocks["ids"]), *[bytes(_HASH_BYTES)] * (2**depth - count)]
    for height in range(depth):
        hashes = np.frombuffer(b"".join(level), np.uint8).reshape(-1, _HASH_BYTES)
        blocks["path"][:, height] = hashes[(np.arange(count) >> height) ^ 1]
        level = list(map(_node, level[::2], level[1::2]))
    return blocks.tobytes(), level[0].hex()


def checked_ids(content: bytes, layout: np.dtype[Any], root: str, first_block: int) -> Tokens | None:
    """Return the ids of whole blocks, with the first one of the next; None if a block is not that of this root."""
    blocks = np.frombuffer(content, layout)
    for number, (ids, path) in enumerate(zip(blocks["ids"], blocks["path"], strict=True), first_block):
        found = _leaf(ids)
        for height, sibling in enumerate(map(bytes, path)):
            found = _node(sibling, found) if number >> height & 1 else _node(found, sibling)
        if found.hex() != root:
            return None
    return np.append(blocks["ids"][:, :BLOCK_TOKENS], blocks["ids"][-1, BLOCK_TOKENS:])


def _leaf(ids: Tokens) -> bytes:
    return hashlib.blake2b(b"\0" + ids.tobytes(), digest_size=_HASH_BYTES).digest()


def _node(left: bytes, right: bytes) -> bytes:
    return hashlib.blake2b(b"\1" + left + right, digest_size=_HASH_BYTES).digest()
