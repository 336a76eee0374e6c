"""Reads the steps in wandb's offline files, also in one whose writer was killed.

When a training resumes, `WandbSink` uses this to learn which steps were logged already, so that it repeats none.

Such a file is a log in LevelDB's format, after a header of wandb's own. Its records are protocol buffers.

    | header, 7 bytes | chunk | chunk | padding | chunk | ...      a chunk: | CRC32 | length | place | data |
    | block 0, 32 KiB                           | block 1

A record that does not fit into its block is split into several chunks, of which the last has the place `_LAST`.
"""

from __future__ import annotations

import json
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

_FILE_HEADER_BYTES = 7
_BLOCK_BYTES = 32_768
_CHUNK_HEADER = struct.Struct("<IHB")
"""Checksum, length, and the chunk's place in its record."""
_WHOLE = 1
_LAST = 4


def offline_files(folder: Path, id_: str = "*") -> list[Path]:
    """Return the files of the run with this id, or of all, in the folder that wandb was given. The oldest is first."""
    return sorted(folder.glob(f"wandb/offline-run-*/run-{id_}.wandb"))


def logged_rows(path: Path) -> Iterator[dict[str, Any]]:
    """Yield what was given to each call of wandb's `log`. Raises OSError."""
    from wandb.proto.wandb_internal_pb2 import Record

    for data in _records(path):
        if items := Record.FromString(data).history.item:
            yield {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}


def has_steps(path: Path) -> bool:
    """Whether anything was logged to a file."""
    try:
        return any(logged_rows(path))
    except OSError:
        return False


def _records(path: Path) -> Iterator[bytes]:
    """Yield the records up to the first one that is incomplete or damaged."""
    record = b""
    start = _FILE_HEADER_BYTES
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            while start + _CHUNK_HEADER.size <= len(block):  # a shorter rest of a block is padding
                checksum, length, place = _CHUNK_HEADER.unpack_from(block, start)
                end = start + _CHUNK_HEADER.size + length
                chunk = block[start + _CHUNK_HEADER.size : end]
                if zlib.crc32(bytes([place]) + chunk) != checksum:
                    return
                record += chunk
                if place in (_WHOLE, _LAST):
                    yield record
                    record = b""
                start = end
            start = 0
