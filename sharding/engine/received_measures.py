"""Size and direction of the tensors that a stage receives. Unusual ones have their sender's work checked.

Legend: B batch, T tokens, K channels that travel.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

NEWEST_WEIGHT = 0.25
"""The weight of a tensor's direction in the usual one."""


def size_on_device(x_BTK: Tensor) -> Tensor:
    """Return the root mean square as an fp32 scalar, without waiting for the device."""
    return torch.linalg.vector_norm(x_BTK, dtype=torch.float32).div(math.sqrt(x_BTK.numel()))  # type: ignore[no-any-return]


def root_mean_square(x_BTK: Tensor) -> float:
    """Return the same as a number."""
    return float(size_on_device(x_BTK))


class UsualDirection:
    """A moving average of the directions of tensors' means over their tokens."""

    def __init__(self) -> None:
        self._usual_K: Tensor | None = None

    def add(self, x_BTK: Tensor) -> float:
        """Take an activation or a gradient; return 1 less the cosine between its direction and the usual one."""
        return float(self.add_on_device(x_BTK))

    def add_on_device(self, x_BTK: Tensor) -> Tensor:
        """Return the same as an fp32 scalar, without waiting for the device."""
        mean_K = torch.nn.functional.normalize(x_BTK.mean((0, 1), dtype=torch.float32).nan_to_num(0, 0, 0), dim=0)
        usual_K = self._usual_K
        if usual_K is None or usual_K.shape != mean_K.shape:
            usual_K = mean_K
        self._usual_K = usual_K.lerp(mean_K, NEWEST_WEIGHT)
        return 1 - torch.cosine_similarity(mean_K, usual_K, 0).clamp(max=1)
