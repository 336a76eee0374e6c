"""The values of parameters before the first step. They depend on the name of a parameter, and not on the layout.

So every stage and rank can build its own part, and together they have the model that one process would build. A value
comes from an adapter or the pretrained model, from a user's constructor, or from a generator that is seeded with the
name.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Protocol

import torch
import torch.distributed as dist
from blake3 import blake3
from torch import Tensor

from sharding.architecture import Architecture
from sharding.config import ModelConfig
from sharding.dtypes import DTYPES
from sharding.extensions import Hook
from sharding.model.learned_ends import both_ends
from sharding.model.own_block import seeded_block
from sharding.model.usual_values import with_usual_values
from sharding.parallel.group import ALONE, RankGroup
from sharding.pretrained.adapters import Adapter
from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.names import is_adapter
from sharding.pretrained.quantized_cache import content_hash
from sharding.pretrained.stage_tensors import held_form
from sharding.pretrained.stored import TensorSource
from sharding.pretrained.weights import PretrainedWeights, read_whole


class FamilyValues(Protocol):
    """Draws the first values of a new model as its family in transformers does."""

    def value(self, name: str, shape: Sequence[int], seed: int) -> Tensor:
        """Return a stage's parameter in fp32."""


_INITIALIZER: Hook[Callable[[Architecture], FamilyValues]] = Hook("sharding", "initialization", "Initializer")


class InitialValues:
    """Gives each parameter its value: that of the pretrained model, or else a random one. Raises PretrainedError.

    A full fine-tuning without the model's source gets random values, too: a state has to replace them.
    """

    def __init__(self, model: ModelConfig, seed: int) -> None:
        if model.lora_rank and model.is_pretrained and not model.pretrained:
            raise PretrainedError("LoRA needs the frozen weights: set model.pretrained to the model's name or folder.")
        self._model = model
        self._seed = seed
        self._pretrained = PretrainedWeights(model) if model.pretrained else None
        self._frozen: dict[str, bytes] = {}
        self._own: tuple[str, dict[str, Tensor]] = "", {}
        """The custom block or codec that was built last: its place, and its parameters."""

    def __call__(self, name: str, shape: Sequence[int]) -> Tensor:
        """Return a whole parameter. It is fp32, but rounded to the model's type.

        The first of these sources that applies is used: the constructor of a new custom block, that of a custom codec's
        modules (`boundaries.`), the stored adapter of `model.adapter`, transformers' initializer for a new model of its
        families, the pretrained weights, and `initial_value`.
        """
        if self._model.block and name.startswith("layers.") and not (self._pretrained or self._model.lora_rank):
            return self._of_own_block(name, shape)
        if name.startswith("boundaries."):
            return self._of_codec_end(name, shape)
        if (
            self._model.adapter
            and is_adapter(name)
            and (stored := self._adapter.value(self._model, name, shape)) is not None
        ):
            return _rounded(torch.from_numpy(stored), self._model)
        if self._model.is_new_architecture:
            return _rounded(self._initializer.value(name, shape, _named_seed(self._seed, name)), self._model)
        if (source := self.source(name, shape)) is None:
            return initial_value(self._model, self._seed, name, shape)
        return _rounded(read_whole(source), self._model)

    @cached_property
    def _initializer(self) -> FamilyValues:
        assert self._model.generic is not None
        return _INITIALIZER.require("model.config")(self._model.generic)

    @cached_property
    def _adapter(self) -> Adapter:
        if (adapter := Adapter(self._model.adapter)).hash != self._model.adapter_hash:
            raise PretrainedError(f"{self._model.adapter} is not the adapter that the run has started from.")
        return adapter

    @property
    def rounds_to_bf16(self) -> bool:
        """Whether the values of a `source` have to be rounded to bf16, the model's type."""
        return self._model.dtype == "bf16"

    def source(self, name: str, shape: Sequence[int], *, quantizes: bool = False) -> TensorSource | None:
        """Return a pretrained parameter that can be read by rows; None for any other.

        With `quantizes`, it has the type of `model.frozen`, and those are the bytes that `frozen_hash` attests.
        """
        if self._pretrained is None or is_adapter(name):
            return None
        source = held_form(self._pretrained.stored(name, shape), self._model, quantizes=quantizes)
        if self._model.lora_rank:
            self._frozen[name] = content_hash(source)
        return source

    def _of_own_block(self, name: str, shape: Sequence[int]) -> Tensor:
        """Return what the block's constructor gives a parameter with its layer's seed, or else the usual value."""
        _, layer, inner = name.split(".", 2)
        if self._own[0] != layer:
            place = f"layers.{layer}"
            block = seeded_block(self._model, int(layer), _named_seed(self._seed, place), partial(self._usual, place))
            self._own = layer, dict(block.named_parameters())
        return self._completed(self._own[1][inner], name, shape)

    def _of_codec_end(self, name: str, shape: Sequence[int]) -> Tensor:
        """Return the initial values of a parameter of a custom codec.

        Both sides of a boundary call the codec's class with the same seed, so they can begin alike.
        """
        _, layer, inner = name.split(".", 2)
        boundary = f"boundaries.{layer}"
        if self._own[0] != boundary:
            seed = _named_seed(self._seed, boundary)
            ends = with_usual_values(
                lambda: torch.nn.ModuleDict(both_ends(self._model, seed)), partial(self._usual, boundary)
            )
            self._own = boundary, dict(ends.named_parameters())
        return self._completed(self._own[1][inner], name, shape)

    def _usual(self, place: str, name: str, shape: Sequence[int]) -> Tensor:
        return initial_value(self._model, self._seed, f"{place}.{name}", shape)

    def _completed(self, constructed: Tensor, name: str, shape: Sequence[int]) -> Tensor:
        """Return a constructor's parameter, rounded to the model's dtype, with the usual values in place of NaN."""
        value = constructed.detach().float()
        if value.isnan().any():
            value = value.where(~value.isnan(), initial_value(self._model, self._seed, name, shape))
        return _rounded(value, self._model)

    def leave_to_other_rank(self, name: str) -> None:
        """Note a parameter that this rank does not read, since it holds nothing of it."""
        if self._model.lora_rank:
            self._frozen[name] = bytes(blake3.digest_size)

    def frozen_hash(self, ranks: RankGroup = ALONE, device: str = "cpu") -> bytes:
        """Return a hash of the frozen weights that were read so far; empty if there are none.

        It is a collective call of `ranks`, which hold the stage together and send from `device`.
        """
        if not self._frozen:
            return b""
        digests = b"".join(digest for _, digest in sorted(self._frozen.items()))
        if ranks.size > 1:  # the digests of other ranks' experts are zero
            joined = torch.frombuffer(bytearray(digests), dtype=torch.uint8).to(device)
            dist.all_reduce(joined, dist.ReduceOp.MAX, ranks.processes)
            digests = joined.cpu().numpy().tobytes()
        return blake3(digests).digest()


def zero_values(name: str, shape: Sequence[int]) -> Tensor:
    """Return zeros that take no memory, for a parameter whose values come later."""
    return torch.zeros(()).expand(tuple(shape))


def initial_value(model: ModelConfig, seed: int, name: str, shape: Sequence[int]) -> Tensor:
    """Return the random value of a parameter: ones for norms, zeros for biases, normally distributed for matrices.

    It is fp32, but rounded to the model's type.

    The standard deviation is 1 for the embedding and 1/sqrt(input size) for other matrices. Matrices that add to the
    residual stream are divided by sqrt(2 L), so that its variance does not grow with depth (as in GPT-2). Adapters
    begin as in peft: A is uniform within 1/sqrt(input size), and B is zero.
    """
    if name.endswith((".bias", ".lora_B.weight", ".token_rows")):
        return torch.zeros(shape)
    if len(shape) <= 1:
        return torch.ones(shape)
    generator = torch.Generator().manual_seed(_named_seed(seed, name))
    value = torch.empty(tuple(shape))
    value = value.uniform_(-1, 1, generator=generator) if is_adapter(name) else value.normal_(generator=generator)
    return _rounded(value.mul_(_scale(model, name, shape)), model)


def _named_seed(seed: int, name: str) -> int:
    return int.from_bytes(hashlib.blake2b(f"{seed}/{name}".encode(), digest_size=8).digest(), "big") >> 1


def _rounded(value: Tensor, model: ModelConfig) -> Tensor:
    return value.to(getattr(torch, DTYPES[model.dtype].torch_name)).float()


def _scale(model: ModelConfig, name: str, shape: Sequence[int]) -> float:
    if name.startswith("embedding."):
        return 1.0
    scale = 1 / math.sqrt(shape[1])
    return (
        scale / math.sqrt(2 * model.num_layers) if name.endswith(("attention.out.weight", "ffn.down.weight")) else scale
    )
