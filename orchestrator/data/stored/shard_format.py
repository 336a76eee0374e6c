"""The format of the shards that `tessera tokenize` writes, version 2.

    tessera-shards.json     the `Manifest`, written last
    tokenizer.json          and tokenizer_config.json, as a model has them; none for bytes
    shard-00000.tokens      the ids of `Manifest.shard_tokens` tokens, in blocks
    index-00000.table       `Tokenised.index` of conversations
    repeats-00000.table     `Tokenised.repeats`

The fingerprint is a hash of the manifest, which has a hash of every other file.

A block is 1,024 ids, the first id of the next block, and its audit path in the shard's Merkle tree (as in RFC 6962,
with BLAKE2b, and with zeros for the leaves up to a power of two). The manifest has the root. Samples are scattered over
all shards, so a list of hashes would be fetched for nearly each of them; with the path, a sample takes one request.

`migrations/shards_1.py` has what differs in version 1.

    block 0                                  block 1
    | ids 0 .. 1023 | id 1024 | path |       | ids 1024 .. 2047 | id 2048 | path | ...

A path has 16 bytes for each level of the tree: the hash of the sibling, from the leaf upwards.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass
from typing import Annotated, Any, Literal

import numpy as np
from annotated_types import Ge
from pydantic import Field, TypeAdapter

from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import manifest_fingerprint
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.migrations import shards_1

VERSION = 2
TABLE_BYTES = 2**25
"""The bytes of each file of a table but the last."""
GIVEN_IDS = "ids "
"""The beginning of `Manifest.tokenizer_choice` if the source had token ids instead of text."""
Hash = Annotated[str, Field(pattern="^[0-9a-f]{32}$")]

BLOCK_TOKENS = 1024
"""Larger blocks spend a smaller share on paths, now 11 % with ids of two bytes. Smaller ones waste less on a short
sample."""
_HASH_BYTES = 16


class Blocks:
    """The blocks of one shard, which has this many tokens of its own and this root."""

    tokens_each = BLOCK_TOKENS

    def __init__(self, tokens: int, dtype: np.dtype[Any], root: str) -> None:
        self.layout = block_type(tokens, dtype)
        self._root = root

    def ids(self, content: bytes, first_block: int) -> Tokens | None:
        """Return the ids in these blocks; None if one fails the check against the root. See `checked_ids`."""
        return checked_ids(content, self.layout, self._root, first_block)


_BLOCKS: dict[int, type[Blocks | shards_1.Blocks]] = {shards_1.VERSION: shards_1.Blocks, VERSION: Blocks}


@dataclass(frozen=True)
class Counts:
    """The size of a corpus. The fields are those of `CorpusRecord`."""

    tokens: Annotated[int, Ge(0)]
    documents: int
    bytes: int
    fingerprint: Annotated[str, Field(pattern="^([0-9a-f]{24})?$")]
    """Empty from version 2 on."""


@dataclass(frozen=True)
class Manifest:
    """Describes a folder of shards. It has no path or time, so the same corpus gives the same bytes."""

    whole: Counts
    without_copies: Counts | None
    """The counts with only the first of equal documents; None if there is so much unique text that no run needs
    them."""
    copies: int
    conversations: bool
    dtype: Literal["|u1", "<u2", "<u4", "<i4"]
    vocab_size: int
    separator: int | None
    tokenizer_hash: str
    tokenizer_choice: str
    """Result of `TokenizerChoice.identity`."""
    content: str
    """Hash of the documents."""
    shard_tokens: Annotated[int, Ge(shards_1.BLOCK)]
    shards: list[Hash]
    """The root of the Merkle tree of each; in version 1, a hash of its ids."""
    files: dict[str, tuple[int, Hash]]
    """Name -> size and hash of the other files."""
    notes: dict[str, dict[str, tuple[int, list[str]]]]
    version: int = shards_1.VERSION

    def dump(self) -> bytes:
        """Return the content of the file."""
        content = asdict(self)
        stored = {"version": content.pop("version"), "check": _check(content), "corpus": content}
        return json.dumps(stored, sort_keys=True).encode()

    def fingerprint(self, *, once: bool = False) -> str:
        """Return the fingerprint of the corpus; with `once`, of the corpus without copies."""
        counts = (once and self.without_copies) or self.whole
        if (stated := shards_1.stated_fingerprint(self.version, counts.fingerprint)) is not None:
            return stated
        # Notes and content change with the names and sizes of the source's files, and no sample depends on them.
        described = vars(self) | {"notes": None, "content": None}
        return manifest_fingerprint(digest(json.dumps(described, sort_keys=True, default=asdict), str(once)))

    def file_bytes(self, shard: int) -> int:
        """Return the size of a shard's file."""
        blocks = self.blocks_of(shard)
        return -(-self.tokens_of(shard) // blocks.tokens_each) * blocks.layout.itemsize

    def blocks_of(self, shard: int) -> Blocks | shards_1.Blocks:
        """Return what reads and checks the blocks of a shard."""
        return _BLOCKS[self.version](self.tokens_of(shard), np.dtype(self.dtype), self.shards[shard])

    def tokens_of(self, shard: int) -> int:
        """Return the number of tokens of a shard, without the one that it repeats."""
        return min(self.shard_tokens, self.whole.tokens - shard * self.shard_tokens)


def parse_manifest(content: bytes, source: str) -> Manifest:
    """Return the manifest of a source. Raises DataError."""
    try:
        stored = json.loads(content)
        version = stored["version"]
        if version in tuple(_BLOCKS) and stored["check"] == _check(stored["corpus"]):
            manifest = TypeAdapter(Manifest).validate_python(stored["corpus"] | {"version": version})
            if len(manifest.shards) == -(-manifest.whole.tokens // manifest.shard_tokens):
                return manifest
    except ValueError, TypeError, KeyError, RecursionError:
        version = None
    if isinstance(version, int) and version > VERSION:
        raise DataError(f"'{source}' has shards of format {version}, and this Tessera reads {VERSION}; update it.")
    raise DataError(f"the manifest of the shards at '{source}' is damaged; put the original back, or write them anew.")


def _check(content: Any) -> str:
    return digest(json.dumps(content, sort_keys=True))


def shard_name(number: int) -> str:
    """Return the name of a shard's file."""
    return f"shard-{number:05d}.tokens"


def table_name(kind: str, number: int) -> str:
    """Return the name of a file of `index` or `repeats`."""
    return f"{kind}-{number:05d}.table"


def _block_count(tokens: int) -> int:
    """Return the number of blocks of a shard with this many tokens of its own."""
    return -(-tokens // BLOCK_TOKENS)


def block_type(tokens: int, dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the layout of each block of such a shard. A path begins at the leaf."""
    depth = (_block_count(tokens) - 1).bit_length()
    return np.dtype([("ids", dtype, BLOCK_TOKENS + 1), ("path", np.uint8, (depth, _HASH_BYTES))])


def pack_blocks(ids: Tokens, tokens: int) -> tuple[bytes, str]:
    """Return the file and the root of a shard. `ids` are its `tokens`, and the next one if there is any."""
    count = _block_count(tokens)
    padded = np.zeros(count * BLOCK_TOKENS + 1, ids.dtype)
    padded[: len(ids)] = ids
    blocks = np.zeros(count, block_type(tokens, ids.dtype))
    blocks["ids"] = np.lib.stride_tricks.sliding_window_view(padded, BLOCK_TOKENS + 1)[::BLOCK_TOKENS]
    depth = blocks["path"].shape[1]
    level = [*map(_leaf, blocks["ids"]), *[bytes(_HASH_BYTES)] * (2**depth - count)]
    for height in range(depth):
        hashes = np.frombuffer(b"".join(level), np.uint8).reshape(-1, _HASH_BYTES)
        # At this height, block i lies under node i >> height, whose sibling differs in the last bit.
        blocks["path"][:, height] = hashes[(np.arange(count) >> height) ^ 1]
        level = list(map(_node, level[::2], level[1::2], strict=False))
    return blocks.tobytes(), level[0].hex()


def checked_ids(content: bytes, layout: np.dtype[Any], root: str, first_block: int) -> Tokens | None:
    """Return the ids of whole blocks, with the first one of the next; None if a block is not that of this root."""
    blocks = np.frombuffer(content, layout)
    for number, (ids, path) in enumerate(zip(blocks["ids"], blocks["path"], strict=True), first_block):
        node_hash = _leaf(ids)
        for height, sibling in enumerate(map(bytes, path)):
            node_hash = _node(sibling, node_hash) if number >> height & 1 else _node(node_hash, sibling)
        if node_hash.hex() != root:
            return None
    return np.append(blocks["ids"][:, :BLOCK_TOKENS], blocks["ids"][-1, BLOCK_TOKENS:])


def _leaf(ids: Tokens) -> bytes:
    return hashlib.blake2b(b"\0" + ids.tobytes(), digest_size=_HASH_BYTES).digest()


def _node(left: bytes, right: bytes) -> bytes:
    return hashlib.blake2b(b"\1" + left + right, digest_size=_HASH_BYTES).digest()
