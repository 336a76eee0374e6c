"""Keeps what bf16 rounds away of fp32 values, so that computing in bf16 needs hardly more memory than in fp32."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor


class Remainder:
    """The lower 16 bits of each value, and one bit that says whether its upper half was rounded up."""

    def __init__(self, lower: Tensor, is_rounded_up: Tensor) -> None:
        self._lower = lower.clone(memory_format=torch.contiguous_format)
        self._rounded_up = np.packbits(is_rounded_up.numpy())
        self.nbytes = self._lower.nbytes + self._rounded_up.nbytes

    @classmethod
    def of(cls, values: Tensor) -> Remainder | None:
        """Return that of fp32 values on the CPU, or None if bf16 holds them exactly."""
        lower, upper = values.contiguous().unsqueeze(-1).view(torch.int16).unbind(-1)
        if not lower.any():
            return None
        return cls(lower, (values.bfloat16().view(torch.int16) != upper) & ~values.isnan())

    def restore(self, rounded: Tensor) -> Tensor:
        """Return the fp32 values bit for bit, from their bf16 on the CPU. A NaN may come back as another NaN."""
        is_rounded_up = torch.from_numpy(np.unpackbits(self._rounded_up, count=rounded.numel())).view(rounded.shape)
        upper = rounded.view(torch.int16) - is_rounded_up
        return torch.stack([self._lower, upper], -1).view(torch.float32).squeeze(-1)
