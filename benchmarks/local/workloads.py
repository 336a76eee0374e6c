"""The models and batches whose speed and memory are measured. Does not import torch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

HEAD_SIZE = 64


@dataclass(frozen=True)
class Workload:
    """A new model, and the size of its steps."""

    family: str
    """transformers' `model_type`."""
    width: int
    layers: int
    rows: int
    """The sequences of a microbatch, of all ranks together."""
    tokens: int
    microbatches: int = 2
    vocabulary: int = 4096
    experts: int = 0
    chosen: int = 2
    """The experts of each token."""
    implementation: str = "auto"
    """Tessera's `model.implementation`."""

    def config_values(self) -> dict[str, Any]:
        """Return the values of transformers' config."""
        heads = max(4, self.width // HEAD_SIZE)
        values: dict[str, Any] = {
            "vocab_size": self.vocabulary,
            "hidden_size": self.width,
            "intermediate_size": 3 * self.width,
            "num_hidden_layers": self.layers,
            "num_attention_heads": heads,
            "num_key_value_heads": heads // 2,
            "head_dim": self.width // heads,
            "max_position_embeddings": max(self.tokens, 2048),
            "tie_word_embeddings": False,
        }
        if self.experts:
            values["num_local_experts"] = self.experts
            values["num_experts_per_tok"] = self.chosen
            values["moe_intermediate_size"] = 3 * self.width // 8  # as in Qwen3-30B-A3B
        return values
