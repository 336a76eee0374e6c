"""A rival of the shipped design: free blocks, and learned projections between stages, as in MAPL (arXiv 2606.05484).

The sender subtracts a token vector and projects onto an orthonormal basis. The product's codec rounds the result. The
receiver projects back, and adds a token vector of its own.

Legend: B batch, T tokens, D hidden size, K channels that are sent.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from orchestrator.config.run_config import RunConfig
from orchestrator.trial.arms import ratio_with_same_codes
from orchestrator.trial.training import ExactModel
from sharding.codecs.base import Known
from sharding.codecs.boundary import build_boundary
from sharding.codecs.coefficients.prediction import Prediction
from sharding.codecs.learning_steps import collects_sums
from sharding.codecs.whole_model import Crossing
from sharding.config import DENSE
from sharding.model.stage import whole_model
from sharding.plan.codec_steps import Coding
from sharding.plan.partition import partition

SENT_SHARE = 1 / 3
TABLE_RANK_SHARE = 1 / 6
BASIS_SCALE = 10.0
"""A basis that is stored this many times as large turns at that fraction of the rate."""


class LearnedBoundary(nn.Module):
    """Both sides of one boundary."""

    def __init__(self, config: RunConfig) -> None:
        super().__init__()
        width = config.model.hidden_size
        rank = round(TABLE_RANK_SHARE * width)
        self._kept = round(SENT_SHARE * width)
        self.basis = nn.Parameter(BASIS_SCALE * torch.eye(width, self._kept).flatten())  # a vector does not decay
        self.tables = nn.Parameter(torch.randn(2, config.model.vocab_size, rank) / math.sqrt(width))
        self.subtracted = nn.Parameter(torch.zeros(rank, self._kept))
        self.added = nn.Parameter(torch.randn(rank, width) / math.sqrt(rank))
        narrow = replace(config.model, hidden_size=self._kept)
        codec = replace(config.codec, ratio=ratio_with_same_codes(config, self._kept, config.train.seq_len))
        self.crossing = Crossing(build_boundary(codec, narrow, averaging=config.averaging))

    def forward(self, x_BTD: Tensor, ids: Tensor) -> Tensor:
        """Return what the next stage begins with."""
        basis_DK, triangle = torch.linalg.qr(self.basis.view(-1, self._kept))
        basis_DK = basis_DK * triangle.diagonal().sign()
        sender, receiver = self.tables[:, ids] * math.sqrt(x_BTD.shape[-1])  # they learn as fast as the embedding
        z_BTK = self.crossing(x_BTD @ basis_DK - sender @ self.subtracted, Known(ids[:, 1:]))
        received_BTD: Tensor = z_BTK @ basis_DK.T + receiver @ self.added
        return received_BTD


class ProjectedModel(ExactModel):
    """A trial's model with such boundaries, on the processor."""

    def __init__(self, config: RunConfig) -> None:
        whole = whole_model(config.model, config.train.seed)
        stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
        torch.manual_seed(config.train.seed)
        self._boundaries = [LearnedBoundary(config) for _ in stages[:-1]]
        self._averaging = config.averaging
        self._ids = torch.empty(0)
        whole.add_module("boundaries", nn.ModuleList(self._boundaries))
        for stage, boundary in zip(stages, self._boundaries, strict=False):
            whole.layers[str(stage.last_layer - 1)].register_forward_hook(partial(self._cross, boundary))
        super().__init__(replace(config, codec=DENSE), "cpu", whole=whole)

    @property
    def added_parameters(self) -> int:
        """The parameters of tables and bases, which count towards the model's size."""
        return sum(parameter.numel() for boundary in self._boundaries for parameter in boundary.parameters())

    def _cross(self, boundary: LearnedBoundary, _block: nn.Module, _inputs: object, x_BTD: Tensor) -> Any:
        return boundary(x_BTD, self._ids)

    def logits(self, inputs: Tensor, labels: Tensor, coding: Coding, index: int | None) -> Tensor:
        """Run a forward pass."""
        self._ids = inputs
        for boundary in self._boundaries:
            boundary.crossing.coding = coding
            boundary.crossing.collects = collects_sums(self._averaging, self._step)
        return super().logits(inputs, labels, coding, index)

    def update(self, lr: float | None) -> float:
        """End the step, for the codecs too."""
        for boundary in self._boundaries:
            boundary.crossing.finish_step()
        return super().update(lr)

    def predictions(self) -> list[Prediction]:
        """Return what the codecs have learned."""
        return [codec.prediction for own in self._boundaries for codec in own.crossing.boundary.learners.values()]
