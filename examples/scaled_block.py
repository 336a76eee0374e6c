"""Llama's block plus one vector, on two tensor parallel ranks. Settings may follow as `section.key=value`.

ray job submit --working-dir . -- python scaled_block.py
"""

import sys
from pathlib import Path

import torch

import tessera
from tessera.nn import LlamaBlock, ModelConfig, report


@tessera.register("block", "scaled")
class ScaledBlock(LlamaBlock):
    """Scales what the feed-forward adds, as LayerScale does (Touvron et al., arXiv 2103.17239)."""

    def __init__(self, model: ModelConfig, layer_index: int) -> None:
        super().__init__(model)
        self.scale = torch.nn.Parameter(torch.full((model.hidden_size,), 1 / (layer_index + 1)))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Map the residual stream [batch, tokens, hidden size] to the same shape."""
        report("scale", self.scale.mean())
        x = x + self.attention(self.attention_norm(x))
        return x + self.scale * self.ffn(self.ffn_norm(x))


CONFIG = {
    "model": {"block": "scaled", "num_layers": 2},
    "layout": {"stages": 1, "replicas": 1},
    "local": {"tensor_parallel": 2},
    "train": {"steps": 20},
    "telemetry": {"output": Path.home() / "tessera"},  # Ray deletes a job's own folder
}

if __name__ == "__main__":
    result = tessera.train(CONFIG, sys.argv[1:], callbacks=lambda step: print(step.number, step.loss, step.metrics))
    print("transformers loads", tessera.export(result, result.folder / "model"))
