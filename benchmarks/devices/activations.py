"""Random activations, as other stages would send them."""

from __future__ import annotations

import torch
from torch import Tensor

from benchmarks.devices.rank_settings import RankSettings
from sharding.codecs.base import Arrays
from sharding.codecs.boundary import build_boundary
from sharding.config import DENSE
from sharding.dtypes import DTYPES


def random_activation(settings: RankSettings) -> Tensor:
    """Return one rank's part of a microbatch, [B, T, D], in the model's type."""
    shape = settings.batch // settings.local.data_parallel, settings.tokens, settings.model.hidden_size
    values = torch.empty(shape).normal_(generator=torch.Generator().manual_seed(3))
    return values.to(getattr(torch, DTYPES[settings.model.dtype].torch_name))


def encoded(activation: Tensor, settings: RankSettings) -> Arrays:
    """Return the arrays of a message with all its bits."""
    return build_boundary(DENSE, settings.model).forward.encode(activation)
