"""A model that learns within the first `model.subspace` channels of its residual stream. See docs/internals/codecs.md.

Every block but the last writes only into these channels, and the other channels of an embedding are fixed signs
(Ramasinghe et al., Protocol Models, arXiv 2506.01260). So those channels describe an activation exactly, given its
token's id. The weights are those of a plain model, in which some rows are zero.

Legend: D hidden size, K channels of the subspace.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from sharding.config import ModelConfig

TABLE_ROWS = 1024
"""An id's signs are the product of a row of each of two tables, since one table would be as large as the embedding."""
WRITERS = ("attention.out.weight", "ffn.down.weight")
"""The matrices of a block that add to the residual stream."""


class LearnedBox(NamedTuple):
    """The first rows and columns of a matrix, outside of which it never changes."""

    rows: int
    columns: int
    width: int
    """All columns of the matrix."""

    def clear_outside(self, matrix: Tensor) -> Tensor:
        """Set the other elements of a whole matrix to zero, in place. Return it."""
        rows = matrix.view(-1, self.width)
        rows[self.rows :] = 0
        rows[:, self.columns :] = 0
        return matrix

    def is_outside(self, first: int, stop: int) -> Tensor:
        """Return for the elements first .. stop - 1 of the flattened matrix whether they are fixed."""
        row, column = divmod(first, self.width)
        outside = torch.ones(-(-stop // self.width) - row, self.width, dtype=torch.bool)
        outside[: max(0, self.rows - row), : self.columns] = False
        return outside.view(-1)[column : column + stop - first]


def written_channels(model: ModelConfig, layer: int) -> int:
    """Return into how many of the first channels a block writes. No boundary follows the last one, so it is free."""
    return model.subspace if model.subspace and layer < model.num_layers - 1 else model.hidden_size


def learned_box(model: ModelConfig, name: str, shape: Sequence[int]) -> LearnedBox | None:
    """Return the part of a whole parameter that learns; None if all of it does."""
    if not model.subspace:
        return None
    if name == "embedding.weight":
        return LearnedBox(shape[0], model.subspace, shape[1])
    if name.endswith(WRITERS) and written_channels(model, int(name.split(".")[1])) < model.hidden_size:
        return LearnedBox(model.subspace, shape[1], shape[1])
    return None


def confined_start(model: ModelConfig, name: str, value: Tensor) -> Tensor:
    """Change the random initial value of a whole parameter so that it fits the subspace, in place. Return it."""
    box = learned_box(model, name, value.shape)
    if box is None:
        return value
    if name.endswith(WRITERS):  # the block adds as much variance as with all channels
        return box.clear_outside(value.mul_(math.sqrt(model.hidden_size / model.subspace)))
    for ids in torch.split(torch.arange(len(value)), TABLE_ROWS):
        value[ids, model.subspace :] = fixed_channels(ids, model.subspace, model.hidden_size)
    return value


def fixed_channels(ids: Tensor, kept: int, width: int) -> Tensor:
    """Return the channels kept .. width - 1 of the embeddings of int64 ids: 1 or -1, fp32 [..., D - K]."""
    low, high = _tables(width, ids.device)[..., kept:]
    signs: Tensor = low[ids % TABLE_ROWS] * high[ids // TABLE_ROWS % TABLE_ROWS]
    return signs


@lru_cache(maxsize=4)
def _tables(width: int, device: torch.device) -> Tensor:
    """They come from a hash, because random generators change between versions. Checkpoints depend on them."""
    data = np.frombuffer(hashlib.shake_128(b"subspace").digest(2 * TABLE_ROWS * width), np.uint8)
    return torch.from_numpy(np.where(data < 128, 1, -1).reshape(2, TABLE_ROWS, width)).to(device, torch.float32)
