"""Reads the tensors of `torch.distributed.checkpoint` and of `torch.save`, one at a time and without running code.

`tessera import` reads files that may come from anybody, and a pickle can run code. So `torch.load` takes only weights,
and the metadata of a distributed checkpoint is unpickled into inert records. In such a checkpoint, each rank has saved
a *chunk* of a tensor, and `_assembled` joins them.
"""

from __future__ import annotations

import io
import math
import pickle
import warnings
import zipfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

METADATA = ".metadata"
FILE_PATTERNS = ("*.pt", "*.pth", "*.ckpt", "pytorch_model*.bin")


class CheckpointError(ValueError):
    """A checkpoint cannot be imported. The message is one sentence for the user."""


@dataclass(frozen=True)
class SavedTensor:
    """A tensor whose values are read when they are needed."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    read: Callable[[], Tensor]


def saved_tensors(path: Path) -> dict[str, SavedTensor]:
    """Return all tensors of a checkpoint. Keys of nested dictionaries are joined by dots. Raises CheckpointError."""
    if path.is_file():
        return _of_file(path)
    if not path.is_dir():
        raise CheckpointError(f"{path} is no file or folder of this machine.")
    if (path / METADATA).is_file():
        return _of_distributed(path)
    if any(path.glob("*.distcp")):
        raise CheckpointError(
            f"{path} lacks the hidden file {METADATA}: its save has not ended, or a copy has left it out."
        )
    files = sorted(file for pattern in FILE_PATTERNS for file in path.glob(pattern))
    if shards := [file for file in files if file.name.startswith("pytorch_model")]:
        return {name: tensor for shard in shards for name, tensor in _of_file(shard).items()}
    if len(files) == 1:
        return _of_file(files[0])
    if candidates := files or sorted(file.parent for file in path.glob(f"*/{METADATA}")):
        raise CheckpointError(f"Name one checkpoint in {path}, such as {candidates[-1]}.")
    if any(path.glob("*.safetensors")):
        raise CheckpointError(f"{path} has safetensors, which need no import: name it in model.pretrained.")
    raise CheckpointError(f"{path} has neither a checkpoint of torch.distributed.checkpoint nor a file of torch.save.")


def _of_file(path: Path) -> dict[str, SavedTensor]:
    content = _load(path, path, mmap=zipfile.is_zipfile(path))
    return {name: SavedTensor(tuple(value.shape), value.dtype, value.detach) for name, value in _leaves(content, "")}


def _leaves(content: Any, name: str) -> Iterator[tuple[str, Tensor]]:
    if type(content) in (Tensor, torch.nn.Parameter):  # a subclass may be one rank's part, or quantised
        yield name, content
    elif isinstance(content, Mapping):
        for key, value in content.items():
            yield from _leaves(value, f"{name}.{key}" if name else str(key))


def _load(source: Path | io.BytesIO, path: Path, *, mmap: bool = False) -> Any:
    try:
        with warnings.catch_warnings(action="ignore"):
            return torch.load(source, map_location="cpu", weights_only=True, mmap=mmap)
    except pickle.UnpicklingError:
        raise CheckpointError(
            f"{path} has more than tensors and plain values, and Tessera runs no code from a file: save only the "
            "model's state_dict()."
        ) from None
    except Exception as error:  # torch has no common error for a damaged file
        raise CheckpointError(f"{path} is damaged, or no file of torch ({type(error).__name__}).") from None


class _Record:
    """A stand-in for every class and function that a pickle names. It only stores the pickled state."""

    def __init__(self, *arguments: Any) -> None:
        self.state: Any = None

    def __setstate__(self, state: Any) -> None:
        self.state = state


class _InertUnpickler(pickle.Unpickler):
    """Imports and calls nothing that the pickle names."""

    def find_class(self, module: str, name: str) -> Any:
        if module == "torch" and name == "Size":
            return tuple
        if module == "torch" and isinstance(dtype := vars(torch).get(name), torch.dtype):
            return dtype
        return type("Record", (_Record,), {})  # a class of its own, since a pickle can change it


@dataclass(frozen=True)
class _Chunk:
    """The part of a tensor that one rank has saved."""

    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    file: Path
    start: int
    length: int


def _of_distributed(folder: Path) -> dict[str, SavedTensor]:
    try:
        with (folder / METADATA).open("rb") as file:
            return dict(_described_tensors(_InertUnpickler(file).load().state, folder))
    except CheckpointError:
        raise
    except Exception as error:  # a damaged pickle can raise anything
        raise CheckpointError(f"{folder / METADATA} is damaged, or not torch's ({type(error).__name__}).") from None


def _described_tensors(metadata: Mapping[str, Any], folder: Path) -> Iterator[tuple[str, SavedTensor]]:
    """Yield the name and a lazy reader of each tensor that the unpickled metadata describes."""
    places = {
        (index.state["fqn"], index.state.get("offset")): place.state
        for index, place in metadata["storage_data"].items()
    }
    for name, entry in metadata["state_dict_metadata"].items():
        fields = getattr(entry, "state", None)
        if not fields:  # a pickled object, such as the state of a data loader
            continue
        chunks = []
        for chunk in fields["chunks"]:
            offsets = tuple(chunk.state["offsets"])
            sizes = tuple(chunk.state["sizes"])
            if not math.prod(sizes):  # of a rank that has no row
                continue
            place = places[name, offsets]
            if place.get("transform_descriptors"):
                raise CheckpointError(f"{folder} is compressed by an extension of torch: save it without one.")
            file = folder / Path(place["relative_path"]).name
            chunks.append(_Chunk(offsets, sizes, file, place["offset"], place["length"]))
        shape = tuple(fields["size"])
        dtype = fields["properties"].state[0]
        yield name, SavedTensor(shape, dtype, partial(_assembled, name, shape, dtype, chunks))


def _assembled(name: str, shape: tuple[int, ...], dtype: torch.dtype, chunks: list[_Chunk]) -> Tensor:
    """Read a tensor from its chunks. Raises CheckpointError unless they fill all of it."""
    whole = torch.empty(shape, dtype=dtype)
    is_filled = torch.zeros(shape, dtype=torch.bool)
    for chunk in chunks:
        try:
            with chunk.file.open("rb") as file:
                file.seek(chunk.start)
                data = file.read(chunk.length)
        except OSError as error:
            raise CheckpointError(
                f"{chunk.file} cannot be read ({error.strerror}): copy the files of all ranks into one folder."
            ) from None
        part = _load(io.BytesIO(data), chunk.file)
        place = tuple(slice(start, start + size) for start, size in zip(chunk.offsets, chunk.sizes, strict=True))
        if not isinstance(part, Tensor) or part.shape != whole[place].shape:
            raise CheckpointError(f"{chunk.file} does not have the part of {name} that {METADATA} names.")
        whole[place] = part.detach()
        is_filled[place] = True
    if not is_filled.all():
        raise CheckpointError(f"The checkpoint has only a part of {name}.")
    return whole
