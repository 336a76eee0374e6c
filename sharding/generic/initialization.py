"""Draws the first values of a new model with transformers' own `_init_weights`, one tensor at a time.

The whole model is on the meta device, and only the tensor that is asked for gets memory. Its module and the modules
above it then initialise themselves, in the library's order. So nothing depends on which other tensors a process holds.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from sharding.architecture import Architecture, Role
from sharding.generic.library import empty_model, library, quietly
from sharding.pretrained.transformers_version import UnfitModelError
from sharding.pretrained.weights import held_value

HASH_TABLE = ".tid2eid"
"""DeepSeek-V4's experts for each token id. transformers leaves them to a checkpoint, so all tokens would choose one."""


class Initializer:
    """Gives the parameters of a stage the values that `from_config` would draw for them, but see HASH_TABLE."""

    def __init__(self, architecture: Architecture) -> None:
        self._architecture = architecture
        self._model = empty_model(architecture.config)
        self._model_class = library().PreTrainedModel

    def value(self, name: str, shape: Sequence[int], seed: int) -> Tensor:
        """Return a stage's parameter in fp32. Raises UnfitModelError if transformers leaves it without values."""
        tensor, place = self._architecture.find(name)
        path = tensor.path
        if name.startswith("layers."):
            path = f"{self._architecture.layers_path}.{name.split('.')[1]}.{path}"
        if tensor.role is Role.EXPERTS:  # all experts of a large layer would take tens of gigabytes
            drawn = self._drawn(path, (1, *place.shape[-2:]), seed)[0]
        elif tensor.role is Role.PART:
            drawn = torch.split(self._drawn(path, None, seed), tensor.shape[0])[tensor.part]
        elif path.endswith(HASH_TABLE):
            drawn = self._hash_table(path, seed)
        else:
            drawn = self._drawn(path, shape if tensor.role is Role.PLAIN else None, seed)
        return held_value(drawn, place)

    def _hash_table(self, path: str, seed: int) -> Tensor:
        """Return different random experts for each token id."""
        tokens, chosen = self._model.get_buffer(path).shape
        experts = len(self._model.get_parameter(path.replace(HASH_TABLE, ".weight")))
        scores = torch.rand(tokens, experts, generator=torch.Generator().manual_seed(seed), device="cpu")
        return scores.topk(chosen).indices

    def _drawn(self, path: str, shape: Sequence[int] | None, seed: int) -> Tensor:
        """Return the tensor with this name in transformers' model. Without a `shape`, it has its own."""
        try:
            return self._drawn_alone(path, shape, seed)
        except NotImplementedError:  # RWKV computes a module's vectors on the device of one of them
            held = self._model.get_submodule(path.rpartition(".")[0])._parameters
        empty = dict(held)
        held.update({name: torch.empty_like(one, device="cpu") for name, one in empty.items() if one is not None})
        try:
            return self._drawn_alone(path, shape, seed)
        finally:
            held.update(empty)

    def _drawn_alone(self, path: str, shape: Sequence[int] | None, seed: int) -> Tensor:
        place, _, attribute = path.rpartition(".")
        module = self._model.get_submodule(place)
        held = module._parameters if attribute in module._parameters else module._buffers
        empty = held[attribute]
        unset = math.nan if empty.is_floating_point() else 0
        value = torch.full(tuple(empty.shape if shape is None else shape), unset, dtype=empty.dtype, device="cpu")
        held[attribute] = nn.Parameter(value, requires_grad=False) if held is module._parameters else value
        try:
            with quietly(), torch.no_grad(), torch.random.fork_rng(devices=[]):
                torch.default_generator.manual_seed(seed)
                for owner, holder in reversed([*self._holders(place)]):
                    owner._init_weights(holder)
            drawn: Tensor = held[attribute].detach().float()
        finally:
            held[attribute] = empty
        if drawn.isnan().any():
            raise UnfitModelError(f"transformers has no initial values for {attribute} of {type(module).__name__}")
        return drawn

    def _holders(self, path: str) -> Iterator[tuple[Any, nn.Module]]:
        """Yield each module from the whole model down to this path, after the model that initialises it."""
        owner = module = self._model
        yield owner, module
        for name in filter(None, path.split(".")):
            module = module.get_submodule(name)
            if isinstance(module, self._model_class):
                owner = module
            yield owner, module
