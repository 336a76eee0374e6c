"""Tells from its size and its first bytes that a file is not the small text that was expected. No torch."""

from __future__ import annotations

import re
from pathlib import Path
from typing import BinaryIO

BEGINNING = 4096
"""The bytes that are looked at first."""
_PIECE = 1 << 20
_KINDS = {
    rb"GGUF[\x00-\x09]": "a model in the format GGUF",
    rb'(?s).{4}\0{4}\{\s*"': "a file of weights in the format safetensors",
    rb"PK\x03\x04|\x80[\x02-\x05]": "an archive or a file of PyTorch",
    rb"\x93NUMPY": "an array of NumPy",
    rb"PAR1\x15": "a table in the format Parquet",
}


class WrongFileError(ValueError):
    """The message is the rest of a sentence that begins with the file, such as `is larger than 4 MiB`."""


def read_small(stream: BinaryIO, limit: int, size: int = 0) -> bytes:
    """Return all of a stream, whose size may be known. Raises WrongFileError before much of it is read."""
    beginning = stream.read(BEGINNING)
    if kind := next((kind for pattern, kind in _KINDS.items() if re.match(pattern, beginning)), ""):
        raise WrongFileError(f"is {kind}")
    content = bytearray(beginning)
    while max(size, len(content)) <= limit:
        if not (piece := stream.read(_PIECE)):
            return bytes(content)
        content += piece
    raise WrongFileError(f"is larger than {limit >> 20} MiB")


def read_small_file(path: Path, limit: int) -> bytes:
    """Return all bytes of a local file that is expected to be small. Raises WrongFileError, OSError."""
    with path.open("rb") as stream:
        return read_small(stream, limit, path.stat().st_size)
