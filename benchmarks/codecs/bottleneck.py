"""A control of the study: a small learned encoder and decoder at each boundary, as in ResBM.

Both have two layers. The first K channels pass them by, so that a training begins with an identity path.

Legend: B batch, T tokens, D hidden size, K values that are sent, in bf16.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.functional import pad

from benchmarks.codecs.training import STAGES, StatelessCodec, StudySize
from sharding.config import ModelConfig
from sharding.model.interface import StageModule
from sharding.plan.partition import partition

INITIAL_STD = 0.01


class ResidualBottleneck(nn.Module):
    """Both sides of one boundary."""

    def __init__(self, width: int, kept: int, generator: torch.Generator) -> None:
        super().__init__()
        self.kept = kept
        inner = max(4 * kept, 64)
        self.encoder, self.decoder = (
            nn.Sequential(nn.Linear(inputs, inner, bias=False), nn.SiLU(), nn.Linear(inner, outputs, bias=False))
            for inputs, outputs in ((width, kept), (kept, width))
        )
        for weight in self.parameters():
            nn.init.trunc_normal_(weight, std=INITIAL_STD, generator=generator)

    def forward(self, x_BTD: Tensor) -> Tensor:
        """Return what the next stage receives. The conversion rounds the gradient, too."""
        z_BTK = (self.encoder(x_BTD) + x_BTD[..., : self.kept]).bfloat16().float()
        received_BTD: Tensor = self.decoder(z_BTK) + pad(z_BTK, (0, x_BTD.shape[-1] - self.kept))
        return received_BTD


def insert_bottlenecks(whole: StageModule, model: ModelConfig, size: StudySize, ratio: float) -> StatelessCodec:
    """Add the widest bottlenecks that take `ratio` times fewer bytes than bf16. They need no token ids."""
    kept = int(model.hidden_size / ratio)
    generator = torch.Generator().manual_seed(0)
    for stage in partition(model, STAGES)[:-1]:
        block = whole.layers[str(stage.last_layer - 1)]
        block.add_module("bottleneck", ResidualBottleneck(model.hidden_size, kept, generator))
        block.register_forward_hook(lambda block, _inputs, x_BTD: block.get_submodule("bottleneck")(x_BTD))
    return StatelessCodec(2.0 * kept, 2.0 * kept)
