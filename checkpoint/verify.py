"""Verifies every byte of a checkpoint against the hashes in its manifest and indexes, and that values are finite.

`catalog` calls this for a deep inspection. A sealed (encrypted) checkpoint needs no key for it, as its hashes are of
the ciphertext. Its values are not checked here: only its writers have seen them.
"""

from __future__ import annotations

from collections.abc import Iterator

from checkpoint.format.errors import DamagedError, DivergedError
from checkpoint.format.hashing import wrong_blocks
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.part_index import PartIndex
from checkpoint.format.slices import DTYPE_BYTES
from checkpoint.format.tensor_entry import is_finite
from checkpoint.kept import is_kept, metadata_file
from checkpoint.load import load_file, load_part
from checkpoint.storage.store import Store

READ_BYTES = 16 << 20
"""Approximate size of one read request."""
MAX_VALUE_BYTES = max(DTYPE_BYTES.values())


def verify(store: Store, manifest: Manifest) -> Iterator[DamagedError | DivergedError]:
    """Yield an error for every damaged file (metadata, indexes and data), and for every file with values that are not
    finite. Raises StoreError when the store fails.
    """
    for stage in manifest.stages:
        try:
            if stage.dcp is not None:
                name = metadata_file(stage.dcp, kept=is_kept(store))
                load_file(store, f"{manifest.id.stage(stage.stage)}/{name}", stage.dcp)
        except DamagedError as error:
            yield error
        for receipt in stage.parts:
            try:
                index = load_part(store, manifest, stage.stage, receipt)
            except DamagedError as error:
                yield error
                continue
            yield from _verify_data(store, manifest.id, index)


def _verify_data(store: Store, id: CheckpointId, index: PartIndex) -> Iterator[DamagedError | DivergedError]:
    step = max(1, READ_BYTES // index.block_bytes)
    is_spread = is_kept(store)
    for number, file in enumerate(index.files):
        path = f"{id.stage(index.stage)}/{index.file_name(number)}"
        if is_spread and not store.exists(path):  # the members who have the file verify it
            continue
        end_of_last = b""
        for first in range(0, len(file.blocks), step):
            try:
                data = read_blocks(store, path, index, number, first, min(len(file.blocks), first + step))
            except DamagedError as error:
                yield error
                break
            if index.terms:
                continue
            window = end_of_last + data  # a value may begin in the data before
            tensor = _not_finite(index, number, first * index.block_bytes - len(end_of_last), window)
            if tensor is not None:
                yield DivergedError(tensor)
                break
            end_of_last = window[-MAX_VALUE_BYTES:]


def _not_finite(index: PartIndex, number: int, start: int, data: bytes) -> str | None:
    """Return a tensor with a value that is not finite in this part of a data file, which begins at `start`."""
    for entry in index.entries:
        width = DTYPE_BYTES[entry.slice.dtype]
        # The position of the entry's first whole value in `data`: `start`, rounded up to the entry's grid of values.
        begin = max(entry.payload, start + (entry.payload - start) % width)
        count = (min(entry.payload + entry.slice.nbytes, start + len(data)) - begin) // width
        if entry.file == number and count > 0 and not is_finite(entry.slice.dtype, data, begin - start, count):
            return entry.slice.name
    return None


def read_blocks(store: Store, path: str, index: PartIndex, number: int, first: int, stop: int) -> bytes:
    """Return blocks first .. stop - 1 of a data file after comparing their hashes.

    Raises DamagedError, which names a damaged tensor, and StoreError.
    """
    file = index.files[number]
    size = index.block_bytes
    start = first * size
    end = min(file.size, stop * size)
    try:
        data = store.read(path, start, end)
    except FileNotFoundError:
        raise DamagedError(path, "is missing") from None
    if len(data) != end - start:
        raise DamagedError(path, f"is shorter than the {file.size} bytes that were written")
    if wrong := wrong_blocks(data, first, size, file.blocks):
        tensors = _tensors_in(index, number, wrong[0])
        raise DamagedError(path, f"is damaged at bytes {wrong[0] * size} to {(wrong[0] + 1) * size - 1} ({tensors})")
    return data


def _tensors_in(index: PartIndex, number: int, block: int) -> str:
    start = block * index.content_block_bytes
    stop = (block + 1) * index.content_block_bytes
    names = [
        e.slice.name for e in index.entries if e.file == number and e.offset < stop and e.offset + e.length > start
    ]
    more = f" and {len(names) - 1} more" if len(names) > 1 else ""
    return f"{names[0]}{more}" if names else "no tensor"
