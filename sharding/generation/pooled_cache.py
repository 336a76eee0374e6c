"""One cache for all sequences of a stage of transformers' modules, so that one pass computes several of them.

Each layer has a pool with a place for each token, and a sequence is a list of places. A pass gathers the keys and
values of its sequences, padded on the left. So the distances between tokens stay as they are, as sliding windows need.
A layer with such a window gathers only the tokens that its new ones can see.
Importing this module imports transformers.

Legend: B sequences, T new tokens of each, S all tokens of the longest, K key/value heads, P places, H head size.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from transformers import DynamicLayer

from sharding.generic.cache import StageCache

Places = npt.NDArray[np.int64]
NO_PLACES: Places = np.empty(0, np.int64)


class _PooledLayer(DynamicLayer):  # type: ignore[misc]
    """Stands for the cache of one layer during a pass."""

    def __init__(self) -> None:
        super().__init__()
        self.pools: list[Tensor] = []
        """The keys and the values, each [K, P, H]."""
        self._places_BS = torch.empty(0)
        self._capacity = 0
        self._tokens = 0

    def begin(self, places_BS: Tensor, cached: int, capacity: int) -> None:
        """Expect a pass whose sequences have these places. The first `cached` ones of each are written already."""
        self._places_BS = places_BS
        self._tokens = cached
        self.grow(capacity)

    def grow(self, capacity: int) -> None:
        """Make room for this many tokens."""
        self._capacity = capacity
        for number, pool_KPH in enumerate(self.pools):
            if pool_KPH.shape[1] < capacity:
                self.pools[number] = self._empty_pool(pool_KPH)
                self.pools[number][:, : pool_KPH.shape[1]] = pool_KPH

    def _empty_pool(self, like: Tensor) -> Tensor:
        return like.new_empty(like.shape[-3], self._capacity, like.shape[-1])

    def update(self, key_states: Tensor, value_states: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        """Store the keys and values of the new tokens, [B, K, T, H], and return those that they see, [B, K, S, H]."""
        self.pools = self.pools or [self._empty_pool(key_states), self._empty_pool(value_states)]
        places_BS = self._places_BS
        for pool_KPH, new_BKTH in zip(self.pools, (key_states, value_states), strict=True):
            pool_KPH[:, places_BS[:, -new_BKTH.shape[2] :]] = new_BKTH.transpose(0, 1)
        seen_BS = places_BS[:, self.get_mask_sizes(key_states.shape[2])[1] :]
        self._tokens = places_BS.shape[1]
        keys, values = (pool_KPH[:, seen_BS].transpose(0, 1) for pool_KPH in self.pools)
        return keys, values

    def get_seq_length(self) -> int:
        """Return the number of tokens of each sequence, with its padding."""
        return self._tokens


class _WindowedLayer(_PooledLayer):
    """Keeps all tokens, so that drafts can be taken back, but shows them as transformers' sliding cache does."""

    is_sliding = True

    def __init__(self, window: int) -> None:
        super().__init__()
        self.sliding_window = window

    def get_mask_sizes(self, query_length: int) -> tuple[int, int]:
        """Return how many keys the next pass gets, and the place of the first."""
        first = max(0, self._tokens - self.sliding_window + 1)
        return self._tokens + query_length - first, first


class PooledCache(StageCache):
    """The cache of many sequences, each named by a slot. The model's cache must hold only keys and values.

    Args:
        config: transformers' config of the model.
        layers: those of the stage.
        device: that computes.
    """

    def __init__(self, config: Any, layers: range, device: torch.device) -> None:
        super().__init__(config, layers, keeps_all=True)
        self._own: list[_PooledLayer] = [self.inner.layers[layer] for layer in layers]
        self._device = device
        self._places: dict[int, Places] = {}
        self._free: list[int] = []
        self.capacity = 0
        """The number of places in each pool."""
        self.limit = 0
        """The pools grow beyond this many places only as far as they must. With 0 they always double."""

    def _whole_layer(self, usual: Any) -> Any:
        # One mask serves all layers with a window, so all of them show the widest.
        widest = max(getattr(one, "sliding_window", 0) for one in self.inner.layers)
        return _WindowedLayer(widest) if usual.is_sliding else _PooledLayer()

    def select(self, slots: Sequence[int], firsts: Sequence[int], tokens: int) -> Tensor | None:
        """Prepare a pass that adds this many tokens to each sequence, from its position in `firsts` on.

        Return the positions [B, T] of these tokens, or None if no sequence is padded.
        """
        for slot, first in zip(slots, firsts, strict=True):
            self._crop(slot, first)
        cached = max(firsts)
        places_BS = np.empty((len(slots), cached + tokens), np.int64)
        for row, slot in zip(places_BS, slots, strict=True):
            own = self._places[slot] = np.concatenate((self._places[slot], self._take(tokens)))
            row[:] = own[0]  # pad with this sequence's token, since masking does not remove another sequence's NaN
            row[-len(own) :] = own
        on_device = self._on_device(places_BS)
        for layer in dict.fromkeys(self.inner.layers):  # the model makes masks for other stages' kinds of layers, too
            layer.begin(on_device, cached, self.capacity)
        self._lengths.tokens = cached
        self.visible = None
        if min(firsts) == cached:
            return None
        positions_BS = self._on_device(np.array(firsts)[:, None] + np.arange(-cached, tokens))
        self.visible = positions_BS >= 0
        return positions_BS[:, cached:]

    def copy(self, source: int, slot: int, tokens: int) -> None:
        """Give a slot a copy of the first tokens of another one."""
        self.free(slot)
        theirs = self._places[source][:tokens]
        self._places[slot] = self._take(len(theirs))
        read, written = self._on_device(np.stack((theirs, self._places[slot])))
        for layer in self._own:
            layer.grow(self.capacity)
            for pool_KPH in layer.pools:
                pool_KPH[:, written] = pool_KPH[:, read]

    def free(self, slot: int) -> None:
        """Drop the tokens of a slot, if it has any. The pools are released with the last one."""
        self._crop(slot, 0)
        del self._places[slot]
        if not self._places:
            self._free = []
            self.capacity = 0
            for layer in self._own:
                layer.pools = []

    def _crop(self, slot: int, tokens: int) -> None:
        own = self._places.get(slot, NO_PLACES)
        self._free += own[tokens:].tolist()
        self._places[slot] = own[:tokens]

    def _take(self, count: int) -> Places:
        if (missing := count - len(self._free)) > 0:
            doubled = 2 * self.capacity
            larger = max(self.capacity + missing, min(doubled, self.limit or doubled))
            self._free += range(self.capacity, larger)
            self.capacity = larger
        return np.array([self._free.pop() for _ in range(count)], np.int64)

    def _on_device(self, values: Places) -> Tensor:
        return torch.from_numpy(values).to(self._device)
