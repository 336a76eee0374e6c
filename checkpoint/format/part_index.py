"""The index of a part: the tensor slices in its data files, their positions, and the hash of each block.

A *part* is the share of a stage's tensors that one participant writes. `PartWriter` builds its index, and `Reader` uses
the index to fetch and verify only the blocks that it needs.

An entry is one slice as written by `torch.save`, the format of torch.distributed.checkpoint. `payload` is the position
of the slice's values in it (C order, little-endian), so a reader needs neither torch.load nor the whole entry.
In a sealed (encrypted) part an entry is only the values, and positions count the decrypted bytes of the file.

Blocks are cut without regard to entries. A plain data file:

    | zip header | values | zip trailer | zip header | values | zip trailer |
    ^ offset     ^ payload              ^ offset + length, where the next entry begins
    | block 0         | block 1         | block 2         | block 3         |
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import Any

from checkpoint.format.hashing import DIGEST_BYTES
from checkpoint.format.holdings import MAX_LAYERS
from checkpoint.format.names import MAX_FILES, MAX_PARTS, MAX_STAGES, WRITER_NAME, data_file
from checkpoint.format.seal import SEALED_VERSION, TAG_BYTES, SealedKey, SealTerms
from checkpoint.format.slices import DTYPE_BYTES, TensorSlice
from checkpoint.format.strict_json import Fields, JsonObject, MalformedError, VersionMismatchError, decode, encode

FORMAT = "tessera-checkpoint-part"
VERSION = 2
MAX_INDEX_BYTES = 64 << 20
MAX_FILE_BYTES = 1 << 40
MAX_DIMENSIONS = 8
MAX_SIZE = 1 << 48
_TENSOR = re.compile(r"[A-Za-z0-9_.\-/]{1,256}")


@dataclass(frozen=True)
class Entry:
    """One slice in a data file."""

    slice: TensorSlice
    file: int
    """Number of the data file within the part."""
    offset: int
    """Position of the entry in the file, in bytes."""
    length: int
    """Size of the entry in bytes."""
    payload: int
    """Position of the slice's values in the file; their size is slice.nbytes."""


@dataclass(frozen=True)
class DataFile:
    """Size and hashes of a data file."""

    size: int
    """The size of the file in bytes."""
    blocks: tuple[str, ...]
    """The hash of each block of `block_bytes`. The last block may be shorter."""
    layer: int | None = None
    """The layer whose key has encrypted the file; None in a plain part."""

    @property
    def content_bytes(self) -> int:
        """The size of the file when it is decrypted."""
        return self.size - (0 if self.layer is None else TAG_BYTES * len(self.blocks))


@dataclass(frozen=True)
class PartIndex:
    """The content of one part of a stage."""

    stage: int
    part: int
    parts: int
    """Number of parts of the stage."""
    writer: str
    block_bytes: int
    files: tuple[DataFile, ...]
    entries: tuple[Entry, ...]
    terms: str = ""
    """`SealTerms.digest`; empty in a plain part."""
    keys: tuple[SealedKey, ...] = ()
    """One for each layer in a sealed part."""

    @property
    def content_block_bytes(self) -> int:
        """Size of a block when it is decrypted."""
        return self.block_bytes - (TAG_BYTES if self.terms else 0)

    def is_sealed_by(self, terms: SealTerms | None) -> bool:
        """Whether it is sealed by these terms; for None, whether it is plain."""
        if terms is None:
            return not self.terms
        counts = {len(per_trustee) for key in self.keys for per_trustee in (key.shares, key.share_hashes)}
        return self.terms == terms.digest and counts <= {len(terms.trustees)}

    def file_name(self, number: int) -> str:
        """Return the name of a data file in the stage's folder."""
        return data_file(self.part, self.writer, number)

    def to_bytes(self) -> bytes:
        """Return the file's content."""
        names = list(dict.fromkeys((e.slice.name, e.slice.dtype, e.slice.shape) for e in self.entries))
        numbers = {key: i for i, key in enumerate(names)}
        sealed = {"terms": self.terms, "keys": [key.to_json() for key in self.keys]} if self.terms else {}
        return encode(
            {
                **sealed,
                "format": FORMAT,
                "version": SEALED_VERSION if sealed else VERSION,
                "stage": self.stage,
                "part": self.part,
                "parts": self.parts,
                "writer": self.writer,
                "block_bytes": self.block_bytes,
                "files": [_file_json(file) for file in self.files],
                "tensors": [{"name": n, "dtype": d, "shape": list(s)} for n, d, s in names],
                "entries": [_entry_json(e, numbers[e.slice.name, e.slice.dtype, e.slice.shape]) for e in self.entries],
            }
        )


def parse_index(data: bytes) -> PartIndex:
    """Parse an index. Raises MalformedError, or VersionMismatchError for an unknown format version."""
    fields = Fields(decode(data, MAX_INDEX_BYTES), "the index")
    if fields.text("format", 64) != FORMAT:
        raise MalformedError("it is not the index of a part")
    version = fields.integer("version", 0, 1 << 31)
    if not 1 <= version <= SEALED_VERSION:  # the first two differ only in the manifest
        raise VersionMismatchError(version, SEALED_VERSION)
    terms = fields.digest("terms", 2 * DIGEST_BYTES) if version == SEALED_VERSION else ""
    keys = fields.items("keys", MAX_LAYERS, SealedKey.from_json) if terms else ()
    stage = fields.integer("stage", 0, MAX_STAGES)
    part = fields.integer("part", 0, MAX_PARTS)
    parts = fields.integer("parts", 1, MAX_PARTS)
    writer = fields.name("writer", WRITER_NAME)
    smallest_block = 1 + TAG_BYTES if terms else 1
    block = fields.integer("block_bytes", smallest_block, 1 << 30)
    files = fields.items("files", MAX_FILES, lambda value, where: _file(value, where, block, bool(terms)))
    if terms and sorted(key.layer for key in keys) != sorted({file.layer or 0 for file in files}):
        raise MalformedError("it does not have one key for each layer")
    tensors = fields.items("tensors", 1 << 20, _tensor)
    entries = fields.items("entries", 1 << 22, lambda value, where: _entry(value, where, tensors, files))
    fields.done()
    return PartIndex(stage, part, parts, writer, block, files, entries, terms, keys)


def _file_json(file: DataFile) -> JsonObject:
    return {"size": file.size, "blocks": "".join(file.blocks)} | ({} if file.layer is None else {"layer": file.layer})


def _entry_json(entry: Entry, number: int) -> JsonObject:
    return {
        "tensor": number,
        "offsets": list(entry.slice.offsets),
        "sizes": list(entry.slice.sizes),
        "at": [entry.file, entry.offset, entry.length, entry.payload],
    }


def _file(value: Any, where: str, block: int, is_sealed: bool) -> DataFile:
    fields = Fields(value, where)
    layer = fields.integer("layer", 0, MAX_LAYERS) if is_sealed else None
    size = fields.integer("size", 1, MAX_FILE_BYTES)
    digits = 2 * DIGEST_BYTES
    count = -(-size // block)
    if count * digits > MAX_INDEX_BYTES:
        raise MalformedError(f"{where}: {count} blocks are too many for an index")
    blocks = fields.digest("blocks", count * digits)
    fields.done()
    return DataFile(size, tuple(blocks[at : at + digits] for at in range(0, len(blocks), digits)), layer)


def _tensor(value: Any, where: str) -> tuple[str, str, tuple[int, ...]]:
    fields = Fields(value, where)
    name = fields.name("name", _TENSOR)
    dtype = fields.text("dtype", 16)
    shape = fields.integers("shape", MAX_DIMENSIONS, MAX_SIZE)
    fields.done()
    if dtype not in DTYPE_BYTES:
        raise MalformedError(f"{where}: the type {dtype!r} is not supported")
    if math.prod(shape) > MAX_SIZE:
        raise MalformedError(f"{where}: the tensor has more than {MAX_SIZE} elements")
    return name, dtype, shape


def _entry(
    value: Any, where: str, tensors: tuple[tuple[str, str, tuple[int, ...]], ...], files: tuple[DataFile, ...]
) -> Entry:
    fields = Fields(value, where)
    name, dtype, shape = tensors[fields.integer("tensor", 0, len(tensors) - 1)]
    offsets = fields.integers("offsets", MAX_DIMENSIONS, MAX_SIZE)
    sizes = fields.integers("sizes", MAX_DIMENSIONS, MAX_SIZE)
    at = fields.integers("at", 4, MAX_FILE_BYTES)
    fields.done()
    try:
        held = TensorSlice(name, dtype, shape, offsets, sizes)
    except ValueError as error:
        raise MalformedError(f"{where}: {str(error).rstrip('.')}") from None
    if len(at) != 4 or at[0] >= len(files):
        raise MalformedError(f"{where}: there is no such data file")
    file, offset, length, payload = at
    if not offset <= payload <= payload + held.nbytes <= offset + length <= files[file].content_bytes:
        raise MalformedError(f"{where}: it extends beyond its file")
    return Entry(held, file, offset, length, payload)
