"""The layers of Tessera's built-in block, to build others from. Importing this module imports torch.

`Attention(model)` and `FeedForward(model)` map [batch, tokens, hidden size] to the same shape, and so does
`RMSNorm(size, eps)`. `LlamaBlock(model)` is made of them. Their weights get their values when a run builds the model.
"""

from sharding.config import ModelConfig
from sharding.model.blocks import Attention, FeedForward, RMSNorm
from sharding.model.blocks import Block as LlamaBlock
from sharding.model.named_sums import add_loss, report

__all__ = ["Attention", "FeedForward", "LlamaBlock", "ModelConfig", "RMSNorm", "add_loss", "report"]
