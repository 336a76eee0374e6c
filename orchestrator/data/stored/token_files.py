"""The layouts in which other trainers keep token ids. A header or an index says the type; nothing else is guessed.

Megatron    NAME.bin has the ids. NAME.idx has their type, and where each sequence and each document begins.
datatrove   NAME.ds has the ids. NAME.ds.index has the end of each document, and NAME.ds.metadata the width.
NumPy       A header says type and shape. The rows of a matrix follow each other.
llm.c       256 integers come first: a magic number, a version and the number of ids. modded-nanogpt has the same.
nanoGPT     There are only ids, of 16 bits. OLMo's `.npy` files are like that too, often with 32 bits.
"""

from __future__ import annotations

import io
import re
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from orchestrator.data.corpus.bin_files import NUMPY_MAGIC, index_name
from orchestrator.data.corpus.formats import check_pointer
from orchestrator.data.errors import DataError
from orchestrator.data.stored.place import Place
from orchestrator.data.tokens.id_store import Tokens

_PEEKED_BYTES = 4096
_LLM_C_HEADER_BYTES = 1024
_LLM_C = {(20240520, 1): "<u2", (20240801, 7): "<u4"}
"""Magic number and version -> type of the ids: GPT-2's and Llama 3's."""
_LLM_C_DATES = range(20240101, 20300101)
"""The range of llm.c's magic numbers. Its other files, such as weights, begin with a date, too."""
_MEGATRON_HEADER = struct.Struct("<9sQBQQ")
_MEGATRON_MAGIC = b"MMIDIDX\0\0"
_MEGATRON_TYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}
_LARGEST_UPPER_HALF = 15
"""The upper 16 bits of a 32-bit id are at most this, as no vocabulary has more than a million tokens."""


@dataclass(frozen=True)
class TokenFile:
    """One file of token ids."""

    name: str
    writer: str
    """The program whose layout it has; empty if it has only ids."""
    dtype: np.dtype[Any]
    tokens: int
    offset: int = 0
    """The bytes before the first id."""
    documents: int = 0
    """The number of documents in its index; 0 without one."""
    ends: Callable[[int, int], Tokens] | None = None
    """Returns the ends of the documents from one number up to another, in tokens. Raises DataError."""

    def read(self, place: Place, start: int, stop: int) -> Tokens:
        """Return a range of the ids. Raises DataError."""
        if start >= stop:
            return np.empty(0, self.dtype)
        width = self.dtype.itemsize
        return np.frombuffer(place.part(self.name, self.offset + start * width, self.offset + stop * width), self.dtype)


def open_token_file(place: Place, name: str, size: int, id_type: str, vocab_size: int) -> TokenFile:
    """Return the layout of a file of this size. `id_type` is `data.id_type`. Raises DataError and StoreError."""
    where = f"{name} of '{place.source}'"
    beginning = place.part(name, 0, min(size, _PEEKED_BYTES)) if size else b""
    check_pointer(beginning, where)
    if beginning.startswith(NUMPY_MAGIC):
        return _numpy(name, size, beginning, where)
    magic, version, count = np.frombuffer(beginning[:12].ljust(12, b"\0"), "<i4").tolist()
    if (magic, version) in _LLM_C:
        return _sized(
            TokenFile(name, "llm.c", np.dtype(_LLM_C[magic, version]), count, _LLM_C_HEADER_BYTES), size, where
        )
    index = place.store.info(index_name(name))
    if name.lower().endswith(".ds"):
        file = _datatrove(place, name, size, index.size if index else 0, where)
        if file is not None:
            return file
    elif index is not None:
        return _sized(_megatron(place, name, index.size), size, where, "index")
    if magic in _LLM_C_DATES and 0 <= version < 256:
        raise DataError(f"{where} is a file of llm.c, but not one of token ids to train on; leave it out.")
    dtype = np.dtype("uint16" if id_type == "auto" else id_type).newbyteorder("<")
    if size % dtype.itemsize:
        number = "an odd number of" if dtype.itemsize == 2 else f"{size:,}"
        raise DataError(
            f"{where} has {number} bytes, so it has no {8 * dtype.itemsize}-bit token ids; write it again, or set "
            "data.id_type."
        )
    if id_type == "auto" and size and size % 4 == 0:
        middle = size // 16 * 8
        _check_narrow(beginning + place.part(name, middle, min(size, middle + _PEEKED_BYTES)), vocab_size, where)
    return TokenFile(name, "", dtype, size // dtype.itemsize)


def _check_narrow(sample: bytes, vocab_size: int, where: str) -> None:
    """Raise DataError if the bytes of a file without a header could be wider ids than those of nanoGPT."""
    halves = np.frombuffer(sample, "<u2")
    lower = int(halves[::2].max())
    upper = int(halves[1::2].max())
    words = np.frombuffer(sample, "<u4")
    is_lopsided = len(words) >= 32 and upper <= _LARGEST_UPPER_HALF and lower > 4 * upper
    if lower and (is_lopsided or words.max() < vocab_size):
        likely = "uint32" if words[1::2].any() else "int64"
        raise DataError(
            f"{where} seems to have ids of 32 or 64 bits and no header; say their type with data.id_type={likely}, or "
            "put the index that was written with it, such as Megatron's .idx, beside it."
        )


def _sized(file: TokenFile, size: int, where: str, part: str = "header") -> TokenFile:
    if size != file.offset + file.tokens * file.dtype.itemsize:
        raise DataError(f"{where} has {size:,} bytes, but its {part} says {file.tokens:,} token ids; write it again.")
    return file


def _numpy(name: str, size: int, beginning: bytes, where: str) -> TokenFile:
    stream = io.BytesIO(beginning)
    try:
        is_first_version = np.lib.format.read_magic(stream) == (1, 0)
        read_header = np.lib.format.read_array_header_1_0 if is_first_version else np.lib.format.read_array_header_2_0
        shape, is_by_columns, dtype = read_header(stream)
    except ValueError:
        raise DataError(f"{where} is a NumPy file with a damaged header; write it again.") from None
    if dtype.kind not in "iu" or len(shape) not in (1, 2) or is_by_columns:
        raise DataError(
            f"{where} is a NumPy array of {dtype} with the shape {shape}{', stored by columns' * is_by_columns}; save "
            "the token ids as one row of whole numbers, or leave it out."
        )
    return _sized(TokenFile(name, "NumPy", dtype, int(np.prod(shape)), stream.tell()), size, where)


def _numbers(place: Place, name: str, offset: int, start: int, stop: int) -> Tokens:
    """Return a range of the 64-bit numbers that begin at an offset of a file."""
    content = place.part(name, offset + 8 * start, offset + 8 * stop) if start < stop else b""
    return np.frombuffer(content, "<i8")


def _megatron(place: Place, name: str, index_size: int) -> TokenFile:
    index = index_name(name)
    where = f"{index} of '{place.source}'"
    header = place.part(index, 0, min(index_size, _PEEKED_BYTES)) if index_size else b""
    check_pointer(header, where)
    magic, version, code, sequences, edges = _MEGATRON_HEADER.unpack_from(header.ljust(_MEGATRON_HEADER.size, b"\0"))
    if (magic, version) != (_MEGATRON_MAGIC, 1) or code not in _MEGATRON_TYPES:
        raise DataError(
            f"{where} is no index of token ids in Megatron's mmap format; write it again with preprocess_data.py, or "
            "move it away and set data.id_type."
        )
    dtype = np.dtype(_MEGATRON_TYPES[code])
    pointers_at = _MEGATRON_HEADER.size + 4 * sequences
    edges_at = pointers_at + 8 * sequences
    if index_size < edges_at + 8 * edges:
        raise place.damaged(index, "is cut short")
    if not sequences:
        return TokenFile(name, "Megatron", dtype, 0)
    last_length = int.from_bytes(place.part(index, pointers_at - 4, pointers_at), "little")
    tokens = int(_numbers(place, index, pointers_at, sequences - 1, sequences)[0]) // dtype.itemsize + last_length

    def ends(first: int, stop: int) -> Tokens:
        following = _numbers(place, index, edges_at, first + 1, stop + 1)  # the first sequence of the next document
        if not len(following):
            return following
        if following[0] < 0 or following[-1] > sequences or (np.diff(following) < 0).any():
            raise place.damaged(index)
        pointers = _numbers(place, index, pointers_at, int(following[0]), min(sequences, int(following[-1]) + 1))
        found: Tokens = np.append(pointers // dtype.itemsize, tokens)[following - following[0]]
        return found

    return TokenFile(name, "Megatron", dtype, tokens, documents=max(0, edges - 1), ends=ends)


def _datatrove(place: Place, name: str, size: int, index_size: int, where: str) -> TokenFile | None:
    """Return None if neither the index nor the metadata is there."""
    index = index_name(name)
    documents = index_size // 8
    if documents:
        tokens = int(_numbers(place, index, 0, documents - 1, documents)[0])
        if index_size % 8 or not tokens or size not in (2 * tokens, 4 * tokens):
            raise DataError(f"{where} has {size:,} bytes, but its index says {tokens:,} token ids; write it again.")

        def ends(first: int, stop: int) -> Tokens:
            return _numbers(place, index, 0, first, stop)

        return TokenFile(name, "datatrove", np.dtype(f"<u{size // tokens}"), tokens, documents=documents, ends=ends)
    if not place.store.exists(f"{name}.metadata"):
        return None
    stated = re.match(rb".*\|([24])\r?\n(\d{1,18})", place.store.read(f"{name}.metadata", 0, _PEEKED_BYTES))
    if stated is None:
        return None
    return _sized(
        TokenFile(name, "datatrove", np.dtype(f"<u{int(stated[1])}"), int(stated[2])), size, where, "metadata"
    )
