"""Custom blocks that use `tessera.nn` in the ways that users do."""

import dataclasses
import runpy
from pathlib import Path

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from sharding.config import ModelConfig
from tessera.nn import Attention, FeedForward, LlamaBlock, RMSNorm

LLAMA = ModelConfig(vocab_size=11, hidden_size=8, num_layers=2, num_heads=2, num_kv_heads=1, intermediate_size=12)
EXAMPLES = Path(__file__).parents[2] / "examples"


def experts():
    return runpy.run_path(str(EXAMPLES / "own_block.py"))["MixtureOfExperts"]


class Odd(nn.Module):
    """Has each kind of parameter that Llama's block lacks."""

    def __init__(self, model: ModelConfig) -> None:
        super().__init__()
        width = model.hidden_size
        self.first, self.tied = nn.Linear(width, width), nn.Linear(width, width, bias=False)
        self.tied.weight = self.first.weight
        self.stack = nn.Parameter(torch.empty(3, width, width))
        self.gate, self.gain = nn.Parameter(torch.tensor(0.25)), nn.Parameter(torch.ones(1, width))
        self.unused = nn.Parameter(torch.ones(2, width))
        self.register_buffer("offset", torch.randn(width))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.gate * self.gain * self.tied(self.first(x.cumsum(1) + self.offset).tanh()) @ self.stack[1]


class Scaled(LlamaBlock):
    """Llama's block plus one vector."""

    def __init__(self, model, layer_index):
        super().__init__(model)
        self.scale = nn.Parameter(torch.linspace(0.5, 1 + layer_index, model.hidden_size))

    def forward(self, x):
        return self.scale * super().forward(x)


class GatedAttention(Attention):
    def __init__(self, model):
        super().__init__(model)
        self.gate = nn.Linear(model.hidden_size, model.hidden_size)

    def forward(self, x):
        return super().forward(x) * self.gate(x).sigmoid()


class Meddling(nn.Module):
    """Only `gated`, `narrow` and `plain` are plain, and `narrow` has too few columns for two ranks."""

    def __init__(self, model):
        super().__init__()
        self.norm = RMSNorm(model.hidden_size, model.norm_eps)
        self.gated = GatedAttention(model)
        self.read = Attention(model)
        self.tied, self.replaced, self.hooked, self.plain = (FeedForward(model) for _ in range(4))
        self.narrow = FeedForward(dataclasses.replace(model, intermediate_size=1))
        self.tied.up.weight = self.tied.gate.weight
        self.replaced.up = nn.Linear(model.hidden_size, model.intermediate_size)
        self.hooked.up.register_forward_hook(lambda module, inputs, output: output.softmax(-1))

    def forward(self, x):
        normed = self.norm(x)
        x = x + checkpoint(self.gated, normed, use_reentrant=False) + self.read(normed) * self.read.q.weight.std()
        return x + sum(
            layer(self.norm(x)) for layer in (self.tied, self.replaced, self.hooked, self.narrow, self.plain)
        )


class Recurrent(nn.Module):
    """Mixes tokens in its own way, too."""

    def __init__(self, model):
        super().__init__()
        self.recurrent = nn.GRU(model.hidden_size, model.hidden_size, batch_first=True)
        self.llama = LlamaBlock(model)

    def forward(self, x):
        return self.llama(x + self.recurrent(x)[0])


def hybrid(model, layer_index):
    """Its layers have other parameters."""
    return Recurrent(model) if layer_index % 2 else LlamaBlock(model)


class OneLength(nn.Module):
    def __init__(self, model):
        super().__init__()
        self.across = nn.Parameter(torch.eye(16))

    def forward(self, x):
        return self.across.tril() @ x


BLOCKS = {"scaled": lambda: Scaled, "experts": experts, "meddling": lambda: Meddling, "hybrid": lambda: hybrid}
"""Name -> returns a block that tensor parallelism can split."""
