"""Writes what a custom data source yields to one file in the cache, which the run then reads like any other data.

A custom source is the user's function that `data.source=part:NAME` names. Only the driver runs it, once, before the
run: it may be slow, random, or need packages that participants do not have. Texts, conversations and dicts become JSON
lines, and token ids a binary file in llm.c's format.
"""

from __future__ import annotations

import hashlib
import inspect
import itertools
import json
import os
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any

import numpy as np

from orchestrator.data.config import DataConfig
from orchestrator.data.tokens.tokenised import cache_folder
from sharding.parts import PartError, load_part

HEADER = (20240801, 7)
"""Magic number and version of llm.c's files of 32-bit token ids. The number of ids follows, in 256 integers in all."""
SourceWriter = Callable[[DataConfig], Path | None]
"""`written_source`, or what calls it in another process."""


def written_source(data: DataConfig) -> Path | None:
    """Run the source that `data` names, and return its file. Raises PartError, OSError.

    The file is named by the hash of its content, so the same content keeps its file. A *live* source needs the model in
    training: it is not run here, and the result is None.
    """
    name = data.part_name
    if _is_live(load_part("source", name)):
        return None
    documents = _documents(name)
    folder = cache_folder(data).expanduser() / "sources"
    if not (first := list(itertools.islice(documents, 1))):
        raise PartError(f"The source {name!r} has yielded nothing.")
    has_ids = _row(first[0], data.field) is None
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder) as unfinished, open(Path(unfinished, "source"), "w+b") as file:
        all_documents = itertools.chain(first, documents)
        if has_ids:
            _write_ids(name, all_documents, file)
        else:
            _write_rows(name, all_documents, file, data.field)
        file.seek(0)
        path = folder / f"{name}-{hashlib.file_digest(file, 'sha256').hexdigest()[:16]}.{'bin' if has_ids else 'jsonl'}"
        if not path.exists() or path.stat().st_size != file.tell():  # keep an equal file: a new one is tokenised anew
            os.fsync(file.fileno())
            os.replace(file.name, path)
    return path


def _is_live(source: Callable[..., Any]) -> bool:
    """Whether a source needs an argument, which is the model; see `live_model.py`."""
    try:
        inspect.signature(source).bind()
    except TypeError:
        return True
    except ValueError:  # a built-in function
        pass
    return False


def _documents(name: str) -> Iterator[object]:
    """Call the source and yield its documents. A bare string or array of ids is one document. Raises PartError."""
    make = load_part("source", name)
    try:
        output = _rows_of_dataset(make())
        is_single_document = isinstance(output, str | bytes) or (getattr(output, "ndim", 0) == 1 and _are_ids(output))
        yield from [output] if is_single_document else output
    except Exception as error:
        raise PartError(f"The source {name!r} has failed: {type(error).__name__}: {error}") from error


def _rows_of_dataset(made: Any) -> Any:
    """Return the rows of a Ray Dataset, and anything else as it is."""
    ray_data = sys.modules.get("ray.data")
    if ray_data is None or not isinstance(made, ray_data.Dataset):
        return made
    made.context.execution_options.preserve_order = True  # or a resumed run would find other data
    return made.iter_rows()


def _row(document: object, field: str) -> Mapping[str, object] | None:
    """Return a text or a conversation as a row of JSON; None for anything else."""
    match document:
        case str():
            return {field: document}
        case bytes():
            return {field: document.decode(errors="replace")}
        case Mapping():
            return dict(document)
        case [Mapping(), *_]:
            return {"messages": document}
    return None


def _write_rows(name: str, documents: Iterable[object], file: IO[bytes], field: str) -> None:
    for number, document in enumerate(documents, start=1):
        if (row := _row(document, field)) is None:
            raise _unusable(name, number, document, "a text, a conversation or a dict, as the first one")
        file.write(json.dumps(row, default=_plain).encode() + b"\n")


def _plain(value: object) -> object:
    """Convert what JSON cannot encode: arrays and tensors to lists and numbers, and anything else to a string."""
    return value.tolist() if hasattr(value, "tolist") else str(value)


def _write_ids(name: str, documents: Iterable[object], file: IO[bytes]) -> None:
    header = np.zeros(256, "<i4")
    file.write(header.tobytes())
    for number, document in enumerate(documents, start=1):
        if not _are_ids(document):
            raise _unusable(name, number, document, "a sequence of token ids, or a text like all others")
        file.write(np.asarray(document).astype("<u4").tobytes())
    count = (file.tell() - header.nbytes) // 4
    if count >= 2**31:
        raise PartError(f"The source {name!r} has {count:,} token ids, too many for one file. Write several yourself.")
    header[:3] = *HEADER, count
    file.seek(0)
    file.write(header.tobytes())


def _are_ids(document: object) -> bool:
    """Whether a document is a flat sequence of integers in [0, 2**31), possibly empty."""
    try:
        ids = np.asarray(document)
    except ValueError, TypeError, RuntimeError:
        return False
    if ids.ndim != 1:
        return False
    return not ids.size or (ids.dtype.kind in "iu" and ids.min() >= 0 and ids.max() < 2**31)


def _unusable(name: str, number: int, document: object, wanted: str) -> PartError:
    return PartError(f"Document {number:,} of the source {name!r} is {repr(document)[:60]}, but must be {wanted}.")
