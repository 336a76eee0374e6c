"""A top-k codec: each token sends only its largest channels. Run it with `python examples/topk_codec.py`."""

from __future__ import annotations

import torch
from torch import Tensor

import tessera
from tessera.nn import ModelConfig


@tessera.register("codec", "topk")
class TopK:
    """Sends the largest values of each token in bf16, and their places. Gradients travel in the same way."""

    def __init__(self, model: ModelConfig, share: float = 0.25) -> None:
        self.width = model.boundary_width
        self.k = max(1, round(share * self.width))

    def encode(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Map [batch, tokens, width] to the tensors that travel."""
        places = x.abs().topk(self.k).indices
        return x.gather(-1, places).bfloat16(), places.to(torch.uint8 if self.width <= 256 else torch.int16)

    def decode(self, values: Tensor, places: Tensor) -> Tensor:
        """Return [batch, tokens, width]. In an open run a stranger has sent the places, so they are clamped."""
        x = values.new_zeros(*values.shape[:-1], self.width)
        return x.scatter(-1, places.long().clamp(0, self.width - 1), values)


CONFIG = {
    "codec": {"name": "topk", "options": {"share": 0.25}},
    "model": {"hidden_size": 48, "num_layers": 4, "intermediate_size": 128},
    "train": {"steps": 20, "num_microbatches": 2, "seq_len": 64},
    "layout": {"stages": 2, "max_model_share": 0.6},
}

if __name__ == "__main__":
    result = tessera.reference(CONFIG)
    print(f"The loss went from {result.losses[0]:.2f} to {result.losses[-1]:.2f}.")
