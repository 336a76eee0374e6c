"""Keeps the attention of transformers' modules in a fused kernel on every card.

Without a mask, transformers leaves it to torch that several query heads share a key/value head. Of the fused kernels
only flash attention can do that, which needs bf16 and an RTX 30 or newer. The unfused kernel keeps all T x T scores.

Legend: B batch, N query heads, K key/value heads, T new tokens, S all tokens, H head size.
"""

from __future__ import annotations

from functools import cache, partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from sharding.accelerators import accelerator
from sharding.generic.library import library


@cache
def keep_attention_fused() -> None:
    """Wrap transformers' attention `sdpa` in this process. Its results stay the same, and on a CPU so do its calls."""
    functions = library().AttentionInterface
    functions.register("sdpa", partial(_attend, functions()["sdpa"]))


def _attend(
    usual: Any, module: Any, query: Tensor, key: Tensor, value: Tensor, attention_mask: Any, *args: Any, **kwargs: Any
) -> Any:
    """The query is [B, N, T, H], and key and value are [B, K, S, H]. transformers passes some of them by name."""
    groups = query.shape[1] // key.shape[1]
    is_grouped = groups > 1 and attention_mask is None
    if is_grouped and not accelerator(query.device).fuses_grouped_attention(query, key, value, None):
        if query.shape[2] == 1:  # with a mask, transformers treats the heads of a group as tokens, and copies nothing
            attention_mask = query.new_ones(1, 1, 1, key.shape[2], dtype=torch.bool)
        else:
            key = _repeated(key, groups)
            value = _repeated(value, groups)
            module = SimpleNamespace(is_causal=getattr(module, "is_causal", True))
    return usual(module, query, key, value, attention_mask, *args, **kwargs)


def _repeated(x_BKSH: Tensor, groups: int) -> Tensor:
    return x_BKSH.unsqueeze(2).expand(-1, -1, groups, -1, -1).flatten(1, 2)
