"""A codec that learns: projections between stages, after MAPL (arXiv 2606.05484).

The sender projects onto an orthonormal basis, and subtracts a vector of the token. A built-in codec rounds the result.
The receiver projects back, and adds a vector of its own. The two are on different machines, so each has its own basis.

Run it with `python examples/learned_projection.py`.

Legend: B batch, T tokens, D hidden size, K channels that are sent.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

import tessera
from tessera.nn import ModelConfig

BASIS_SCALE = 10.0
"""A basis that is stored this many times as large turns at that fraction of the rate."""


class End(nn.Module):
    """What both sides have: a basis, and a table of low rank with a vector for each token."""

    def __init__(self, model: ModelConfig, kept: int, mixing: Tensor) -> None:
        super().__init__()
        self.width = model.hidden_size
        self.basis = nn.Parameter(BASIS_SCALE * torch.eye(self.width, kept).flatten())  # a vector does not decay
        self.table = nn.Parameter(torch.randn(model.vocab_size, len(mixing)) / math.sqrt(self.width))
        self.mixing = nn.Parameter(mixing)

    def orthonormal(self) -> Tensor:
        """Return the basis [D, K]."""
        basis_DK, triangle = torch.linalg.qr(self.basis.float().view(self.width, -1))
        return (basis_DK * triangle.diagonal().sign()).to(self.basis.dtype)

    def token_vectors(self, ids: Tensor) -> Tensor:
        """Return a vector for each token. With this factor, the table learns as fast as the embedding."""
        return nn.functional.embedding(ids, self.table) * math.sqrt(self.width) @ self.mixing


class Sender(End):
    """The last layer of a stage."""

    def forward(self, x_BTD: Tensor, ids: Tensor) -> Tensor:
        """Return the channels that travel."""
        return x_BTD @ self.orthonormal() - self.token_vectors(ids)


class Receiver(End):
    """The first layer of the next stage."""

    def forward(self, z_BTK: Tensor, ids: Tensor) -> Tensor:
        """Return the residual stream."""
        return z_BTK @ self.orthonormal().T + self.token_vectors(ids)


@tessera.register("codec", "projection")
class LearnedProjection:
    """Sends a `share` of the channels. The tables have `rank_share` of the hidden size as their rank."""

    def __init__(
        self, model: ModelConfig, share: float = 1 / 3, rank_share: float = 1 / 6, rounding: str = "quantized"
    ) -> None:
        kept = max(1, round(share * model.hidden_size))
        rank = max(1, round(rank_share * model.hidden_size))
        self.sender = Sender(model, kept, torch.zeros(rank, kept))
        self.receiver = Receiver(model, kept, torch.randn(rank, model.hidden_size) / math.sqrt(rank))
        self.rounding = rounding


CONFIG = {
    "codec": {"name": "projection"},
    "model": {"hidden_size": 48, "num_layers": 4, "intermediate_size": 128},
    "train": {"steps": 20, "num_microbatches": 2, "seq_len": 64},
    "layout": {"stages": 2, "max_model_share": 0.6},
}

if __name__ == "__main__":
    result = tessera.reference(CONFIG)
    print(f"The loss went from {result.losses[0]:.2f} to {result.losses[-1]:.2f}.")
