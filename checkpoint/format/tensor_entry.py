"""Writes a tensor slice as `torch.save` does, and fills a tensor from its bytes. Functions import torch when called.

An *entry* is one slice in a checkpoint's data file. It is a zip archive of `torch.save`, so that torch can load it.
Tessera only notes where the raw values lie in the archive, and later reads them from there without unpickling.
"""

from __future__ import annotations

import io
import zipfile
from collections.abc import Iterable
from typing import TYPE_CHECKING

from checkpoint.format.slices import TensorSlice

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt
    from torch import Tensor


def write_entry(buffer: io.BytesIO, offset: int, values: Tensor) -> tuple[int, int]:
    """Write a tensor with `torch.save`; return the number of bytes, and the position of its values in the buffer.

    Equal values give equal bytes. The archive has no CRC32 checksums, because the part's index has hashes.
    """
    import torch

    buffer.seek(offset)
    values = values.detach().cpu().contiguous()
    if values.untyped_storage().nbytes() != values.nbytes:
        # torch.save writes the whole storage of a view, so wrap just these bytes in a storage.
        data = torch.from_numpy(_flat_bytes(values))
        values = data.view(values.dtype).reshape(values.shape)
    checksums = torch.serialization.get_crc32_options()
    torch.serialization.set_crc32_options(False)
    try:
        torch.save(values, buffer)
    finally:
        torch.serialization.set_crc32_options(checksums)
    length = buffer.tell() - offset
    with buffer.getbuffer() as view:
        payload = _payload(view[offset : offset + length], values.nbytes)
    return length, offset + payload


def value_bytes(values: Tensor) -> memoryview:
    """Return a tensor's values as bytes in C order. They share its memory if that is possible."""
    return _flat_bytes(values.detach().cpu().contiguous()).data


def _flat_bytes(values: Tensor) -> npt.NDArray[np.uint8]:
    import torch

    flat: npt.NDArray[np.uint8] = values.reshape(-1).view(torch.uint8).numpy()
    return flat


def _payload(entry: memoryview, size: int) -> int:
    """Return the position of the tensor's values in an archive of torch.save, which does not compress them."""
    with zipfile.ZipFile(_Readable(entry)) as archive:
        (info,) = [member for member in archive.infolist() if member.filename.endswith("/data/0")]
        assert info.compress_type == zipfile.ZIP_STORED and info.file_size == size
        # A zip member's header has 30 fixed bytes. They end with the lengths of the name and of the extra field, which
        # both precede the data.
        header = entry[info.header_offset : info.header_offset + 30]
        variable_bytes = int.from_bytes(header[26:28], "little") + int.from_bytes(header[28:30], "little")
        return info.header_offset + 30 + variable_bytes


class _Readable(io.RawIOBase):
    """A readable file over a memoryview, without a copy."""

    def __init__(self, view: memoryview) -> None:
        super().__init__()
        self._view = view
        self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._at = offset + {io.SEEK_SET: 0, io.SEEK_CUR: self._at, io.SEEK_END: len(self._view)}[whence]
        return self._at

    def tell(self) -> int:
        return self._at

    def read(self, size: int = -1) -> bytes:
        stop = len(self._view) if size is None or size < 0 else min(len(self._view), self._at + size)
        data = bytes(self._view[self._at : stop])
        self._at = max(self._at, stop)
        return data


def all_finite(values: Tensor) -> bool:
    """Whether a tensor has no infinite value and no NaN."""
    import torch

    if not values.is_floating_point() or not values.numel():
        return True
    return bool(torch.isfinite(torch.stack(values.aminmax())).all())  # both are NaN if one value is


def is_finite(dtype: str, data: bytes, offset: int, count: int) -> bool:
    """Whether all of `count` values at `offset` are numbers, not infinite or NaN."""
    import numpy as np

    if dtype == "bfloat16":  # NumPy has no such type; all bits of the exponent are set in values that are not finite
        exponents = np.frombuffer(data, "<u2", count, offset) & 0x7F80
        return not (exponents == 0x7F80).any()
    return not dtype.startswith("float") or bool(np.isfinite(np.frombuffer(data, dtype, count, offset)).all())


def empty(like: TensorSlice) -> Tensor:
    """Return an uninitialised tensor with a slice's type and shape."""
    import torch

    return torch.empty(like.sizes, dtype=getattr(torch, like.dtype))


def fill(target: Tensor, pieces: Iterable[memoryview]) -> None:
    """Fill a contiguous tensor with consecutive pieces of bytes, which must have exactly its size."""
    import numpy as np
    import torch

    flat = target.reshape(-1).view(torch.uint8).numpy()
    at = 0
    for piece in pieces:
        flat[at : at + len(piece)] = np.frombuffer(piece, np.uint8)
        at += len(piece)
    assert at == len(flat)
