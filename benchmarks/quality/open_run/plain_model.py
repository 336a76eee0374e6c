"""The rival `subspace` for stages of any number, with the rounding of `transform`; see `benchmarks.codecs.subspace`.

The subspace is that of the first channels. Every matrix that writes to the residual stream before the last stage writes
only into these, and the other channels of an embedding never change. So a receiver can look those up, and the weights
are those of a plain model.

Legend: B batch, T tokens, D hidden size, K channels that are sent, V vocabulary.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn

from sharding.codecs.base import NOTHING, Arrays, Known
from sharding.codecs.boundary import Boundary
from sharding.codecs.transform import TransformCodec
from sharding.model.blocks import Block
from sharding.model.interface import StageModule


class _Message(Arrays):
    """The arrays of a message. The fixed channels go with them, in place of the receiver's table."""

    fixed: Tensor


class _FixedChannelsCodec(TransformCodec):
    """Fills the channels that are not sent with their true values, which depend only on the token's id."""

    def encode(self, tensor: Tensor, known: Known = NOTHING) -> Arrays:
        message = _Message(super().encode(tensor, known))
        message.fixed = tensor.detach()[..., self.format.kept :]
        return message

    def decode(self, arrays: Arrays, device: str = "cpu", known: Known = NOTHING) -> Tensor:
        assert isinstance(arrays, _Message)
        return torch.cat((self._sent_channels(arrays, device, known.ids), arrays.fixed), -1)


def with_fixed_channels(boundary: Boundary, vocab_size: int) -> Boundary:
    """Return a boundary that sends what one of `transform` does, between confined stages."""
    assert isinstance(boundary.forward, TransformCodec)
    return replace(boundary, forward=_FixedChannelsCodec(boundary.forward.format, torch.float32, vocab_size))


@torch.no_grad()
def confine(stage: StageModule, kept: int, free_from: int) -> StageModule:
    """Let the embedding and the layers before `free_from` change only the first `kept` channels. Return the stage."""
    if stage.embedding is not None:
        stage.embedding.register_forward_hook(partial(_embedded, stage.embedding.weight[:, kept:].clone()))
    for layer, block in stage.layers.items():
        assert isinstance(block, Block)
        if int(layer) >= free_from:
            continue
        for matrix in (block.attention.out, block.ffn.down):
            width = len(matrix.weight)
            mask_D = (torch.arange(width) < kept).float()
            matrix.weight *= math.sqrt(width / kept) * mask_D[:, None]  # the block adds as much as before
            matrix.register_forward_hook(partial(_masked, mask_D))
    return stage


def _embedded(fixed: Tensor, _embedding: nn.Module, inputs: tuple[Tensor, ...], x_BTD: Tensor) -> Tensor:
    kept = x_BTD.shape[-1] - fixed.shape[-1]
    return torch.cat((x_BTD[..., :kept], fixed[inputs[0]]), -1)


def _masked(mask_D: Tensor, _matrix: nn.Module, _inputs: object, y_BTD: Tensor) -> Tensor:
    return y_BTD * mask_D
