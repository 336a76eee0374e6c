"""The description of a model's custom blocks, which `model.block_layers` has as JSON. Does not import torch.

A block that takes its layer's index may differ from layer to layer. Layers that are alike share a *kind*.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection
from dataclasses import asdict, dataclass
from functools import lru_cache
from typing import Annotated, Literal

from annotated_types import Interval
from pydantic import TypeAdapter, ValidationError

Size = Annotated[int, Interval(ge=1, le=10**12)]
LayerType = Literal["Attention", "FeedForward"]
MATRICES: dict[LayerType, dict[str, str]] = {
    "Attention": {"q": "q_proj", "k": "k_proj", "v": "v_proj", "out": "o_proj"},
    "FeedForward": {"gate": "gate_proj", "up": "up_proj", "down": "down_proj"},
}
"""The linear layers in each layer of `tessera.nn`, with the names that `model.lora_targets` has for them."""
TARGETS = MATRICES["Attention"] | MATRICES["FeedForward"]
MODEL_TYPE = "tessera_block"
"""The `model_type` in the config.json of an export."""


@dataclass(frozen=True)
class BlockKind:
    """What the blocks of some layers have in common."""

    shapes: dict[str, tuple[Size, ...]]
    """The whole parameters, in the order of the module and without adapters."""
    plain: dict[str, LayerType]
    """The layers of `tessera.nn` that the block only calls, by their names in it. They can be split and adapted."""
    has_attention: bool
    """Whether it has an `Attention` of `tessera.nn`."""
    is_tokenwise: bool
    """Whether tokens mix only in such layers. These then mask documents and keep the block's key-value cache."""
    cached: Annotated[int, Interval(ge=0, le=10**12)]
    """The values that generation keeps of each token."""
    is_random: bool = False
    """Whether it draws random numbers while it trains, as dropout does."""

    @property
    def size(self) -> int:
        """The number of parameters."""
        return sum(map(math.prod, self.shapes.values()))

    def matrices(self, targets: Collection[str] = TARGETS.values()) -> dict[str, tuple[int, ...]]:
        """Return the shape of each linear layer in the plain layers that has one of these names of peft."""
        modules = (
            f"{layer}.{name}".removeprefix(".")
            for layer, layer_type in self.plain.items()
            for name, target in MATRICES[layer_type].items()
            if target in targets
        )
        return {module: self.shapes[f"{module}.weight"] for module in modules}

    def adapters(self, rank: int, targets: Collection[str]) -> dict[str, tuple[int, ...]]:
        """Return the shapes of LoRA's matrices, in the order of the module."""
        shapes: dict[str, tuple[int, ...]] = {}
        for module, (outputs, inputs) in self.matrices(targets).items():
            shapes[f"{module}.lora_A.weight"] = (rank, inputs)
            shapes[f"{module}.lora_B.weight"] = (outputs, rank)
        return shapes


@dataclass(frozen=True)
class BlockLayers:
    """The custom blocks of all layers."""

    kinds: tuple[BlockKind, ...]
    layers: tuple[int, ...]
    """The index of each layer's kind."""
    takes_any_length: bool = True
    """False for a block that fails on fewer tokens than `train.seq_len`."""
    not_exported: str = ""
    """Why its source cannot be put beside an export; empty if it can."""
    code_hash: str = ""
    """The hash of the user's code that the block uses, without comments; empty if it is not known."""

    def kind(self, layer: int) -> BlockKind:
        """Return the description of one layer."""
        return self.kinds[self.layers[layer]]

    def as_text(self) -> str:
        """Return what `parse_block_layers` reads."""
        return json.dumps(asdict(self), separators=(",", ":"))


@lru_cache(maxsize=16)
def parse_block_layers(text: str) -> BlockLayers:
    """Return the description in a config. Raises ValueError if it is damaged."""
    try:
        described = TypeAdapter(BlockLayers).validate_json(text)
        has_matrices = all(len(shape) == 2 for kind in described.kinds for shape in kind.matrices().values())
        if has_matrices and described.layers and set(described.layers) == set(range(len(described.kinds))):
            return described
    except ValidationError, KeyError:
        pass
    raise ValueError("model.block_layers is malformed. Leave it out: the launcher sets it.")
