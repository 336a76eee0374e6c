"""Recognises the layouts in which other trainers keep token ids, so that `bin_ids.py` can read the files in place.

A header or an index says the dtype. Without one it is `data.id_type`, by default uint16, and a file that looks like
anything else is refused. Nothing else is guessed.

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
from orchestrator.data.errors import DataError
from orchestrator.data.formats.formats import check_pointer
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
_MIN_EVIDENCE = 32
"""The least count of numbers in a sample from which their statistics are trusted."""
_MAX_STRAY_SHARE = 0.05
_IGNORED_LABEL = -100
_OTHER_FORMATS = {
    "a packed file of lit-gpt": rb"LITPKDS",
    "a safetensors file": rb'.{4}\0{4}\{\s*".{0,2000}"(dtype|data_offsets)"',
    "a pickle": rb"\x80[\x04\x05]\x95.{4}\0{4}|\x80[\x02\x03](c[\w.]+\n\w+\n|[\]}]q\0[(\]KMJXc]|\x8a\x0al\xfc\x9cF)",
    "an HDF5 file": rb"\x89HDF\r\n\x1a\n",
    "an Arrow file": rb"ARROW1\0\0",
    "a GGUF file": rb"GGUF[\x01-\x03]\0\0\0",
    "an SQLite database": rb"SQLite format 3\0",
    "an index of Megatron or fairseq": rb"MMIDIDX\0\0|TNTIDX\0\0",
}
"""How files begin that have more than ids. Each mark is too long for ids to have it by chance."""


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
    """Return the layout of a file of this size. `id_type` is `data.id_type`. Raises DataError and StoreError.

    The layouts with a header or an index are tried first. Any other file is taken for bare ids, after `_other_format`
    and `_check_narrow` have looked for signs that it is something else.
    """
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
    if other := _other_format(place, name, size, beginning):
        raise DataError(
            f"{where} is {other}, whose header would be learned as token ids; load the ids with the library that wrote "
            "them and save them with numpy.save, or leave it out."
        )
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


def _other_format(place: Place, name: str, size: int, beginning: bytes) -> str:
    """Return the name of a file's format if it is a known one that is not read."""
    for other, mark in _OTHER_FORMATS.items():
        if re.match(mark, beginning, re.DOTALL):
            return other
    # litdata has no mark. The number of items comes first, then where each begins, and then the size of the file.
    items, first = struct.unpack_from("<II", beginning.ljust(8, b"\0"))
    if not (items and first == 4 * (items + 2) <= size):
        return ""
    return "a chunk of litdata" if int.from_bytes(place.part(name, first - 4, first), "little") == size else ""


def _check_narrow(sample: bytes, vocab_size: int, where: str) -> None:
    """Raise DataError if the bytes of a file without a header could be wider ids than those of nanoGPT."""
    halves = np.frombuffer(sample, "<u2")
    lower = int(halves[::2].max())
    upper = int(halves[1::2].max())
    words = np.frombuffer(sample, "<i4")
    # Read as 16-bit numbers, 32-bit ids alternate between large lower halves and tiny upper ones.
    is_lopsided = len(words) >= _MIN_EVIDENCE and upper <= _LARGEST_UPPER_HALF and lower > 4 * upper
    fits_vocabulary = 0 <= words.min() <= words.max() < vocab_size
    if lower and (is_lopsided or fits_vocabulary or _are_mostly_wide(words)):
        narrower = "int32" if words.min() < 0 else "uint32"
        likely = "int64" if np.isin(words[1::2], (0, -1)).all() else narrower
        raise DataError(
            f"{where} seems to have ids of 32 or 64 bits and no header; say their type with data.id_type={likely}, or "
            "put the index that was written with it, such as Megatron's .idx, beside it."
        )
    if foreign := _foreign_type(sample):
        kind = "big-endian" if foreign.startswith(">") else "floating-point"
        raise DataError(
            f"{where} seems to have {kind} ids and no header; convert them with numpy.save('ids.npy', "
            f"numpy.fromfile(FILE, '{foreign}').astype('int32')), or set data.id_type=uint16 if they do have 16 bits."
        )


def _are_mostly_wide(words: Tokens) -> bool:
    """Whether signed 32-bit numbers are ids, apart from padding such as -1 and a few stray values.

    Ids of 16 bits are large as often in the upper half of such a number as in the lower, however they are padded.
    """
    if np.count_nonzero(words == _IGNORED_LABEL) >= _MIN_EVIDENCE:
        return True
    ids = words[(words >= 0) | (words < _IGNORED_LABEL)]
    large_lower = np.count_nonzero((ids & 0xFFFF) > _LARGEST_UPPER_HALF)
    large_upper = np.count_nonzero((ids >> 16 & 0xFFFF) > _LARGEST_UPPER_HALF)
    return bool(large_lower >= _MIN_EVIDENCE and large_upper <= _MAX_STRAY_SHARE * large_lower)


def _foreign_type(sample: bytes) -> str:
    """Return NumPy's name of the type of the ids if `data.id_type` has none for it; else nothing."""
    for name, width in (("<f8", 8), ("<f4", 4)):
        with np.errstate(invalid="ignore"):
            values = np.unique(np.frombuffer(sample, name, len(sample) // width))  # padding counts once
            is_id = (values == np.floor(values)) & (np.abs(values) < (_LARGEST_UPPER_HALF + 1) << 16)
        if len(values) >= _MIN_EVIDENCE and is_id.mean() >= 1 - _MAX_STRAY_SHARE:
            return name
    swapped = np.frombuffer(sample, ">i4")
    if not _are_mostly_wide(swapped):
        return ""
    return ">i8" if np.isin(swapped[::2], (0, -1)).all() else ">i4"


def _sized(file: TokenFile, size: int, where: str, part: str = "header") -> TokenFile:
    """Return the file. Raises DataError if its size is not what its header, index or metadata states."""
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
        order = ", stored by columns" if is_by_columns else ""
        raise DataError(
            f"{where} is a NumPy array of {dtype} with the shape {shape}{order}; save "
            "the token ids as one row of whole numbers, or leave it out."
        )
    return _sized(TokenFile(name, "NumPy", dtype, int(np.prod(shape)), stream.tell()), size, where)


def _numbers(place: Place, name: str, offset: int, start: int, stop: int) -> Tokens:
    """Return a range of the 64-bit numbers that begin at an offset of a file."""
    content = place.part(name, offset + 8 * start, offset + 8 * stop) if start < stop else b""
    return np.frombuffer(content, "<i8")


def _megatron(place: Place, name: str, index_size: int) -> TokenFile:
    """Return the layout of a Megatron file from its index.

    After the header, the index has each sequence's length (4 bytes), each sequence's byte offset (*pointers*, 8 bytes),
    and each document's first sequence (*edges*, 8 bytes).
    """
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
        document_ends: Tokens = np.append(pointers // dtype.itemsize, tokens)[following - following[0]]
        return document_ends

    return TokenFile(name, "Megatron", dtype, tokens, documents=max(0, edges - 1), ends=ends)


def _datatrove(place: Place, name: str, size: int, index_size: int, where: str) -> TokenFile | None:
    """Return the layout of a datatrove file; None if neither its index nor its metadata is there."""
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
