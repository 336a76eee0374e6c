"""Builds a user's codec, and makes layers of its `sender` and `receiver`; see `sharding.codec_ends`.

A custom codec may have two trained modules, its *ends*: the sender transforms the activation before a boundary, and the
receiver after it. The stages on the two sides hold them as ordinary layers, so they are trained and saved with the
model.

Legend: B batch, T tokens.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from sharding.config import ModelConfig
from sharding.model.block_runner import with_zero_gradients
from sharding.model.own_block import seeded, without_recording
from sharding.parts import PartError, load_part
from sharding.plan.partition import StageSpec

SIDES = ("sender", "receiver")


def new_codec(name: str, source_hash: str, options: Mapping[str, Any], model: ModelConfig, seed: int = 0) -> Any:
    """Call the codec's class on the CPU. A seed gives the same values in every process. Raises PartError."""
    make = load_part("codec", name, source_hash)
    try:
        with seeded(seed):
            return make(replace(model, codec_ends=""), **options)
    except Exception as error:
        raise PartError(f"The codec {name!r} cannot be built: {type(error).__name__}: {error}") from error


class LearnedEnd(nn.Module):
    """A codec's `sender` or `receiver`. If the codec lacks that side, this is the identity."""

    def __init__(self, codec: object, side: str) -> None:
        super().__init__()
        self.module: nn.Module = without_recording(getattr(codec, side, None) or nn.Identity())
        self._takes_ids = "ids" in inspect.signature(self.module.forward).parameters

    def forward(self, x: Tensor, ids_BT: Tensor | None) -> Tensor:
        """Map [B, T, channels] to the same tokens with other channels."""
        y = self.module(x, ids=ids_BT) if self._takes_ids else self.module(x)
        return with_zero_gradients(y, self.module).to(x.dtype)


def both_ends(model: ModelConfig, seed: int) -> dict[str, LearnedEnd]:
    """Return the sender and the receiver of one boundary, on the CPU. Raises PartError."""
    ends = model.ends
    assert ends is not None
    codec = new_codec(ends.codec, ends.source_hash, ends.options, model, seed)
    built = {side: LearnedEnd(codec, side) for side in SIDES}
    sizes = tuple(tuple(parameter.numel() for parameter in end.parameters()) for end in built.values())
    if sizes != (ends.sender, ends.receiver):
        raise PartError(f"The codec {ends.codec!r} has other parameters here than in its run.")
    return built


def stage_ends(model: ModelConfig, stage: StageSpec) -> nn.ModuleDict:
    """Return the ends that a stage holds, by the layer before their boundary and their side. Raises PartError."""
    sides: dict[int, tuple[str, ...]] = {}
    if model.ends is not None and stage.embedding and stage.head:
        sides = dict.fromkeys(model.ends.layers, SIDES)
    elif model.ends is not None:
        if not stage.embedding:
            sides[stage.first_layer - 1] = ("receiver",)
        if not stage.head:
            sides[stage.last_layer - 1] = ("sender",)
    held = nn.ModuleDict()
    for layer, names in sides.items():
        built = both_ends(model, layer)  # this seed is for buffers, which no checkpoint has
        held[str(layer)] = nn.ModuleDict({side: built[side] for side in names})
    return held


def known_ids(ids_BT: Tensor) -> Tensor:
    """Return token ids as all stages know them. Labels travel and inputs do not, so a row's first id is 0."""
    return torch.cat((torch.zeros_like(ids_BT[:, :1]), ids_BT[:, 1:]), 1)
