"""Rotary position embedding (Su et al., arXiv 2104.09864), and the ways in which models stretch it to longer texts.

Legend: B batch, T tokens, N heads, H head size.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import Tensor

from sharding.config import ModelConfig
from sharding.model.kernels import rotated

YARN_TURNS = (32, 1)
"""YaRN keeps the frequency of pairs that make more than 32 turns within the original positions, and stretches those
that make less than 1."""


@dataclass(frozen=True)
class Scaling:
    """The rotary positions of a pretrained model; see the settings `model.rope_…`."""

    kind: str
    factor: float
    original_positions: int
    low_freq_factor: float
    high_freq_factor: float

    @classmethod
    def of(cls, model: ModelConfig) -> Scaling | None:
        """Return a model's RoPE scaling; None for one that starts from random values and has no scaling."""
        if not model.is_pretrained and model.rope_scaling == "none":
            return None
        bounds = (model.rope_low_freq_factor, model.rope_high_freq_factor)
        return cls(model.rope_scaling, model.rope_factor, model.rope_original_positions, *bounds)

    def frequencies(self, head_size: int, theta: float) -> Tensor:
        """Return the angle by which each pair turns from one token to the next, fp32."""
        plain = 1.0 / theta ** (torch.arange(0, head_size, 2, dtype=torch.float32) / head_size)
        if self.kind == "none":
            return plain
        kept = self._kept(plain, theta)
        return (1 - kept) * plain / self.factor + kept * plain

    def _kept(self, plain: Tensor, theta: float) -> Tensor:
        """Return how far each pair keeps its frequency, from 0 to 1."""
        if self.kind == "llama3":  # by its turns within the original positions (arXiv 2407.21783)
            turns = self.original_positions / (2 * math.pi / plain)
            return ((turns - self.low_freq_factor) / (self.high_freq_factor - self.low_freq_factor)).clamp(0, 1)
        if self.kind == "yarn":  # by its number (Peng et al., arXiv 2309.00071)
            # Pair i makes original_positions / (2 pi theta^(i / pairs)) turns. This solves that for i.
            fast, slow = (
                len(plain) * math.log(self.original_positions / (2 * math.pi * turns), theta) for turns in YARN_TURNS
            )
            first = max(math.floor(fast), 0)
            last = min(math.ceil(slow), 2 * len(plain) - 1)
            return 1 - ((torch.arange(len(plain)) - first) / (last - first or 1e-3)).clamp(0, 1)
        return torch.zeros_like(plain)

    @property
    def gain(self) -> float:
        """What queries and keys are multiplied by."""
        return 1 + 0.1 * math.log(self.factor) if self.kind == "yarn" else 1.0


@lru_cache(maxsize=16)
@torch.inference_mode(False)  # training may get the tables that an answer has made
def rotary_tables(
    tokens: int, head_size: int, theta: float, device: torch.device, scaling: Scaling | None = None
) -> tuple[Tensor, Tensor]:
    """Return fp32 (cos_TH, sin_TH).

    The tables are not buffers of the module, because casting a module to bf16 would round them. They are computed in
    float64 on the CPU, so that all devices use the same values. With `scaling`, the angles are rounded to fp32, as they
    were when the model was trained: exact ones would change its logits from a few hundred tokens on.
    """
    if scaling is None:
        frequencies = theta ** (-torch.arange(0, head_size, 2, dtype=torch.float64) / head_size)
    else:
        frequencies = scaling.frequencies(head_size, theta)
    angles = torch.outer(torch.arange(tokens, dtype=frequencies.dtype), frequencies).double()
    angles_TH = torch.cat((angles, angles), dim=-1)
    gain = 1.0 if scaling is None else scaling.gain
    return (gain * angles_TH.cos()).float().to(device), (gain * angles_TH.sin()).float().to(device)


def rotate(x_BNTH: Tensor, cos_TH: Tensor, sin_TH: Tensor) -> Tensor:
    """Rotate each pair (i, i + H/2) of the last dimension by its position's angle, in fp32; return the type of x."""
    return rotated(x_BNTH, cos_TH, sin_TH)
