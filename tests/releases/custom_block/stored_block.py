"""A block as the manual of release 0.13 describes it."""

import torch
from torch import nn

from tessera.nn import Attention, FeedForward, RMSNorm


class Shifted(nn.Module):
    def __init__(self, model, gain=1.0):
        super().__init__()
        self.norm = RMSNorm(model.hidden_size, model.norm_eps)
        self.attention = Attention(model)
        self.ffn = FeedForward(model)
        self.scale = nn.Parameter(gain * torch.rand(model.hidden_size))
        self.register_buffer("shift", torch.randn(model.hidden_size))

    def forward(self, x):
        x = x + self.attention(self.norm(x))
        return x + self.scale * self.ffn(self.norm(x + self.shift))
