"""Explains what a path holds if it is no readable model, such as GGUF or a pickle, and what to do about it."""

from __future__ import annotations

import contextlib
import os
import re
from itertools import islice
from pathlib import Path

from sharding.pretrained.hub import (
    CONFIG,
    PretrainedError,
)

ADAPTER_CONFIG = "adapter_config.json"
_CONVERT = "Only safetensors are read: save it again with transformers"
_IMPORT = "Only safetensors are read: `tessera import` writes them"
_GGUF = "a model in llama.cpp's format GGUF, which cannot be trained: name the model that it was made from"
_KINDS = {
    "*.gguf": _GGUF,
    "model-*-of-*.safetensors": "shards of weights without model.safetensors.index.json: fetch that file, too",
    "consolidated*": "weights in the format of Meta's or Mistral's own code: name the model's version for transformers",
    "adapter_model.*": f"an adapter without its {ADAPTER_CONFIG}: fetch that file, too",
    "*.safetensors": "weights under another name than model.safetensors: rename the file if it has the whole model",
    "*.onnx": "a model for ONNX, which cannot be trained: name the model that it was made from",
    **dict.fromkeys(("pytorch_model*.bin", "*.pt", "*.pth", "*.ckpt"), f"weights as a pickle of PyTorch. {_IMPORT}"),
    "*.distcp": f"a part of a distributed checkpoint of PyTorch. {_IMPORT}",
    **dict.fromkeys(("*.h5", "*.msgpack"), f"weights of TensorFlow or Flax. {_CONVERT}"),
    **dict.fromkeys(("*.zip", "*.tar", "*.tar.*", "*.tgz"), "an archive: unpack it, and name the model's folder"),
    "t[0-9]*-c[0-9]*": "a checkpoint of Tessera: continue it with checkpoint.resume, or run `tessera export` first",
}


def check_is_model(source: str) -> None:
    """Raise PretrainedError, which says what it is, for a file, or for a folder that lacks a model's config.json."""
    path = Path(os.path.expanduser(source))
    if os.path.isfile(path):
        if _has_config(path.parent) and not _is_gguf(path):
            raise PretrainedError(f"{source} is one file of a model. Name its folder, {path.parent}.")
        kind = "" if path.suffix == ".safetensors" else _kind_of(path)
        raise PretrainedError(
            f"{source} is a file, {kind or f'and a model is a folder with {CONFIG} and safetensors'}."
        )
    if not os.path.isdir(path) or _has_config(path):
        return
    if (path / CONFIG).is_symlink():
        raise PretrainedError(f"{CONFIG} in {source} is a link to a file that is gone. Copy the folder with `cp -L`.")
    patterns = (f"{'*/' * depth}*{CONFIG}" for depth in (1, 2, 3))
    folders = (file.parent for pattern in patterns for file in sorted(islice(path.glob(pattern), 100), reverse=True))
    if (below := next(filter(_has_config, folders), None)) is not None:
        raise PretrainedError(f"{source} has no {CONFIG}, but a folder below it has a model. Name that one: {below}")
    if not any(path.glob("model*.safetensors")) and (content := other_weights(source)):
        raise PretrainedError(f"{source} has no {CONFIG}. {content}")


def other_weights(source: str) -> str:
    """Return a sentence on what a folder has in the place of model.safetensors, or nothing."""
    folder = Path(os.path.expanduser(source))
    for pattern, kind in _KINDS.items():
        if (file := min(folder.glob(pattern), default=None)) is not None:
            return f"It has {file.name}, {kind if file.exists() else 'a link to a file that is gone: fetch it again'}."
    file = next(filter(_is_gguf, sorted(islice(folder.glob("*"), 100))), None)
    return "" if file is None else f"It has {file.name}, {_GGUF}."


def has_gguf(folder: str) -> bool:
    """Whether a folder has a model of llama.cpp, under any name."""
    return _GGUF in other_weights(folder)


def _is_gguf(file: Path) -> bool:
    """Whether a file is in the format GGUF. Also check its first bytes: Ollama's and some others have no suffix."""
    if os.path.isfile(file) and file.suffix != ".gguf":
        with contextlib.suppress(OSError), file.open("rb") as stream:
            return re.match(rb"GGUF[\x00-\x09]", stream.read(5)) is not None
    return file.suffix == ".gguf"


def _has_config(folder: Path) -> bool:
    return any(os.path.isfile(folder / name) for name in (CONFIG, ADAPTER_CONFIG))


def _kind_of(file: Path) -> str:
    return _GGUF if _is_gguf(file) else next((kind for pattern, kind in _KINDS.items() if file.match(pattern)), "")
