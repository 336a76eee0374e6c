"""The keys and values of earlier tokens, so that generating a token computes only that token.

Legend: B batch, K key/value heads, T new tokens, S all tokens so far, H head size.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

FIRST_CAPACITY = 64


def capacity_for(tokens: int) -> int:
    """Return the capacity of a cache for this many tokens. It doubles, so a token is copied once on average."""
    return max(FIRST_CAPACITY, 1 << (tokens - 1).bit_length())


def growing_attention() -> AbstractContextManager[None]:
    """Return a context that disables cuDNN's attention, which would build a plan for each new length of a cache."""
    return sdpa_kernel([SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH])


class LayerCache:
    """The cached keys and values of one attention layer. With tensor parallelism, it has this rank's heads."""

    def __init__(self, window: int = 0) -> None:
        self.tokens = 0
        self.window = window
        self._both: Tensor | None = None
        self._parts: dict[int, LayerCache] = {}

    def part(self, number: int) -> LayerCache:
        """Return the cache of one of a custom block's attention layers. It forgets what lies beyond `tokens`."""
        part = self._parts.setdefault(number, LayerCache(self.window))
        part.tokens = self.tokens
        return part

    def extend(self, k_BKTH: Tensor, v_BKTH: Tensor) -> tuple[Tensor, Tensor]:
        """Add the rotated keys and the values of new tokens; return those of all tokens, [B, K, S, H]."""
        batch, heads, new, size = k_BKTH.shape
        first = self.tokens
        stop = self.tokens + new
        if self._both is None or self._both.shape[3] < stop:
            larger = k_BKTH.new_empty(2, batch, heads, capacity_for(stop), size)
            if self._both is not None:
                larger[..., :first, :] = self._both[..., :first, :]
            self._both = larger
        self._both[..., first:stop, :] = torch.stack((k_BKTH, v_BKTH))
        self.tokens = stop
        return self._both[0, ..., :stop, :], self._both[1, ..., :stop, :]


class KVCache:
    """The cached keys and values of one batch of sequences of equal length.

    Each stage may have its own, with only its layers.

    With a `window`, each token of the built-in decoder attends only to this many tokens, itself included.
    """

    def __init__(self, window: int = 0) -> None:
        self.layers: defaultdict[str, LayerCache] = defaultdict(partial(LayerCache, window))
        """The caches of the layers, by the number that a layer has in the whole model."""
        self.stages: dict[range, Any] = {}
        """What the stages of transformers' modules keep instead, by their layers."""
