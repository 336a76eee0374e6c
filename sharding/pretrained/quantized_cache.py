"""Quantises each matrix once on a machine, and keeps the result on disk. Does not import torch.

An entry is named by the hash of the original values, so all runs and layouts of a model share it. It holds the
quantised blocks and then their hash, and is made again if these do not agree.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path

from blake3 import blake3
from filelock import FileLock

from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.stored import StoredTensor, TensorSource

UNUSED_DAYS = 30
LOCK_TIMEOUT_S = 900.0
"""How long to wait for another process that quantises the same matrix."""
SETTLED_S = 2.0
"""The age from which a file's hash is cached. With coarse timestamps, a younger file could change again unnoticed."""


def cache_folder() -> Path:
    """Return the folder of the entries. It is on the disk that the user has chosen for models."""
    from huggingface_hub import constants

    return Path(constants.HF_ASSETS_CACHE) / "tessera" / "frozen" / "1"


def content_hash(tensor: TensorSource) -> bytes:
    """Return the hash of a tensor's raw bytes. Raises PretrainedError."""
    digest = blake3()
    for _, items in tensor.pieces():
        digest.update(items.view("u1").data)
    return digest.digest()


def quantized(original: TensorSource, dtype: str) -> TensorSource:
    """Return a tensor in NF4, INT6 or INT8. One that has that type already stays as it is. Raises PretrainedError."""
    if original.dtype == dtype:
        return original
    folder = cache_folder()
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        name = _original_name(original)
        entry = StoredTensor(dtype, original.shape, folder / f"{name}.{dtype.lower()}", 0)
        with FileLock(folder / f"{name[:2]}.lock", timeout=LOCK_TIMEOUT_S):
            if not _is_whole(entry):
                _write(original, entry)
            os.utime(entry.path)
    except OSError as error:
        raise PretrainedError(
            f"The quantised weights cannot be stored in {folder} ({error.strerror or error}): make room, or set "
            "HF_HOME to a writable folder on another disk."
        ) from None
    return entry


def delete_unused() -> None:
    """Delete the entries that no participant has loaded for `UNUSED_DAYS`, and cached hashes of that age."""
    oldest = time.time() - UNUSED_DAYS * 86_400
    for path in cache_folder().glob("*"):
        with contextlib.suppress(OSError):  # another process has deleted it
            if path.suffix != ".lock" and path.stat().st_mtime < oldest:
                path.unlink()


def noted_hash(note: str | None, compute: Callable[[], bytes]) -> str:
    """Return the first 128 bits of `compute()` in hex. Unless `note` is None, cache them in a file of that name."""
    if note is None:
        return compute()[:16].hex()
    path = cache_folder() / f"{note}.note"
    with contextlib.suppress(OSError):
        # A note has 16 bytes of hash, and a checksum of 4 bytes.
        if len(known := path.read_bytes()) == 20 and blake3(known[:16]).digest(4) == known[16:]:
            return known[:16].hex()
    digest = compute()[:16]
    with contextlib.suppress(OSError):  # a note only saves time
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.write_bytes(digest + blake3(digest).digest(4))
    return digest.hex()


def _original_name(original: TensorSource) -> str:
    """Return a hash of the original. It is cached for as long as the original's file does not change."""
    note = None
    if isinstance(original, StoredTensor) and (status := original.path.stat()).st_ctime < time.time() - SETTLED_S:
        place = repr((original, status.st_ino, status.st_mtime_ns, status.st_ctime_ns))
        note = blake3(place.encode()).hexdigest(16)
    return noted_hash(note, lambda: blake3(original.dtype.encode() + content_hash(original)).digest())


def _is_whole(entry: StoredTensor) -> bool:
    """Whether a cache entry exists, and its blocks have the hash that follows them."""
    try:
        with entry.path.open("rb") as file:
            file.seek(entry.nbytes)
            stated = file.read(64)
    except FileNotFoundError:
        return False
    return bool(stated) and stated == content_hash(entry)


def _write(original: TensorSource, entry: StoredTensor) -> None:
    digest = blake3()
    with entry.path.open("wb") as file:
        for blocks in original.rounded_pieces(entry.dtype):
            data = blocks.view("u1").data
            digest.update(data)
            file.write(data)
        file.write(digest.digest())
