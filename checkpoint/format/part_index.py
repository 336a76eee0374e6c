"""The index of a part: the tensor slices in its data files, their positions, and the hash of each block.

An entry is one slice as written by `torch.save`, the format of torch.distributed.checkpoint. `payload` is the position
of the slice's values in it (C order, little-endian), so a reader needs neither torch.load nor the whole entry.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import Any

from checkpoint.format.hashing import DIGEST_BYTES
from checkpoint.format.names import MAX_FILES, MAX_PARTS, MAX_STAGES, WRITER_NAME, data_file
from checkpoint.format.slices import DTYPE_BYTES, TensorSlice
from checkpoint.format.strict_json import Fields, JsonObject, MalformedError, VersionMismatchError, decode, encode

FORMAT, VERSION = "tessera-checkpoint-part", 2
MAX_INDEX_BYTES = 64 << 20
MAX_FILE_BYTES = 1 << 40
MAX_DIMENSIONS, MAX_SIZE = 8, 1 << 48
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
    """In bytes."""
    blocks: tuple[str, ...]
    """The hash of each block of `block_bytes`. The last block may be shorter."""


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

    def file_name(self, number: int) -> str:
        """Return the name of a data file in the stage's folder."""
        return data_file(self.part, self.writer, number)

    def to_bytes(self) -> bytes:
        """Return the file's content."""
        names = list(dict.fromkeys((e.slice.name, e.slice.dtype, e.slice.shape) for e in self.entries))
        numbers = {key: i for i, key in enumerate(names)}
        return encode(
            {
                "format": FORMAT,
                "version": VERSION,
                "stage": self.stage,
                "part": self.part,
                "parts": self.parts,
                "writer": self.writer,
                "block_bytes": self.block_bytes,
                "files": [{"size": file.size, "blocks": "".join(file.blocks)} for file in self.files],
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
    if not 1 <= version <= VERSION:  # they differ only in the manifest
        raise VersionMismatchError(version, VERSION)
    stage, part = fields.integer("stage", 0, MAX_STAGES), fields.integer("part", 0, MAX_PARTS)
    parts, writer = fields.integer("parts", 1, MAX_PARTS), fields.name("writer", WRITER_NAME)
    block = fields.integer("block_bytes", 1, 1 << 30)
    files = fields.items("files", MAX_FILES, lambda value, where: _file(value, where, block))
    tensors = fields.items("tensors", 1 << 20, _tensor)
    entries = fields.items("entries", 1 << 22, lambda value, where: _entry(value, where, tensors, files))
    fields.done()
    return PartIndex(stage, part, parts, writer, block, files, entries)


def _entry_json(entry: Entry, number: int) -> JsonObject:
    return {
        "tensor": number,
        "offsets": list(entry.slice.offsets),
        "sizes": list(entry.slice.sizes),
        "at": [entry.file, entry.offset, entry.length, entry.payload],
    }


def _file(value: Any, where: str, block: int) -> DataFile:
    fields = Fields(value, where)
    size = fields.integer("size", 1, MAX_FILE_BYTES)
    digits = 2 * DIGEST_BYTES
    count = -(-size // block)
    if count * digits > MAX_INDEX_BYTES:
        raise MalformedError(f"{where}: {count} blocks are too many for an index")
    blocks = fields.digest("blocks", count * digits)
    fields.done()
    return DataFile(size, tuple(blocks[at : at + digits] for at in range(0, len(blocks), digits)))


def _tensor(value: Any, where: str) -> tuple[str, str, tuple[int, ...]]:
    fields = Fields(value, where)
    name, dtype = fields.name("name", _TENSOR), fields.text("dtype", 16)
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
    if offset + length > files[file].size or not offset <= payload or payload + held.nbytes > offset + length:
        raise MalformedError(f"{where}: it extends beyond its file")
    return Entry(held, file, offset, length, payload)
