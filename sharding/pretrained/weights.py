"""Reads the tensors of a pretrained model one at a time. A file is downloaded when one of its tensors is needed."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from sharding.config import ModelConfig
from sharding.pretrained.files import SINGLE, WeightFiles
from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.names import hub_name
from sharding.pretrained.stage_tensors import stored_names

TYPES = (torch.float32, torch.bfloat16, torch.float16)


class PretrainedWeights:
    """The weights of `model.pretrained`. Each file is compared with `model.pretrained_hash` before it is used.

    All methods raise PretrainedError.
    """

    def __init__(self, model: ModelConfig) -> None:
        self._model = model
        self._files = WeightFiles.of(model.pretrained, model.revision)
        self._verified: dict[str, Path] = {}

    def read(self, name: str, shape: Sequence[int]) -> Tensor:
        """Return a parameter, by our name for it, in the type that its file has."""
        wanted = stored_names(self._model, hub_name(name))
        value = next((found for one in wanted if (found := self._tensor(one)) is not None), None)
        where = f"The model {self._model.pretrained}"
        if value is None:
            raise PretrainedError(f"{where} has no tensor {wanted[0]}, which its config.json calls for.")
        if tuple(value.shape) != tuple(shape):
            raise PretrainedError(
                f"{where} has {wanted[0]} of shape {tuple(value.shape)}, but its config.json says {tuple(shape)}."
            )
        if value.dtype not in TYPES:
            raise PretrainedError(f"{where} has {wanted[0]} as {value.dtype}: only fp32, bf16 and fp16 are read.")
        return value

    def _tensor(self, name: str) -> Tensor | None:
        if (file := self._files.index.get(name) if self._files.index else SINGLE) is None:
            return None
        if file not in self._verified:
            self._verified[file] = self._files.verified(file, self._model.pretrained_hash)
        try:
            # Opened for each tensor, so that its pages leave this process's memory with it.
            with safe_open(self._verified[file], framework="pt") as tensors:
                found: Tensor | None = tensors.get_tensor(name) if name in set(tensors.keys()) else None
                return found
        except (SafetensorError, OSError) as error:
            is_pointer = self._verified[file].stat().st_size < 1024
            advice = "run `git lfs pull` if it is from a clone" if is_pointer else "fetch it again"
            raise PretrainedError(
                f"{file} of the model {self._model.pretrained} is no whole safetensors file ({error}): {advice}."
            ) from None
