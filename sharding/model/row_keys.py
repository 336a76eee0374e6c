"""Random numbers for dropout, as a function of the seed, the step, the row, and the place in the model.

A row may be computed again by another replica, in another microbatch or on another kind of device, and must meet the
same masks. torch's generators give none of that. So a value's number is a hash of its row's key and its coordinates,
which also does not change when a microbatch is trimmed or its heads are divided among ranks.

Legend: B rows, N query heads, K key/value heads, T queries, S keys, H head size.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import zip_longest

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from sharding.plan.pairs import PassId

_BITS = 2**32 - 1


@dataclass(frozen=True)
class RowKeys:
    """Identifies the rows of a training pass and a place in the model, from which the rows' random keys follow."""

    place: str
    """The seed and the step, and then where in the model the numbers are drawn."""
    rows: range
    """The numbers of the rows in their step."""
    first_token: int = 0
    """Where in each row the tokens of the pass begin."""

    @classmethod
    def of(cls, seed: int, id: PassId | None, microbatch_size: int, rows: range) -> RowKeys | None:
        """Return the keys of some rows of a microbatch; None unless the pass trains."""
        if id is None or not id.trains:
            return None
        first = id.index * microbatch_size
        return cls(f"{seed} {id.step}", range(first + rows.start, first + rows.stop))

    def at(self, place: object) -> RowKeys:
        """Return independent keys for a place inside of this one."""
        return replace(self, place=f"{self.place}/{place}")

    def of_row(self, row: int) -> RowKeys:
        """Return the keys of one of the rows."""
        return replace(self, rows=self.rows[row : row + 1])

    def of_step(self, device: torch.device) -> Tensor:
        """Return one key that all rows of the step share."""
        return torch.tensor(int.from_bytes(hashlib.blake2s(self.place.encode(), digest_size=4).digest()), device=device)

    def tensor(self, device: torch.device) -> Tensor:
        """Return a key for each row, [B]."""
        return joined(self.of_step(device), torch.arange(self.rows.start, self.rows.stop, device=device))


def joined(keys: Tensor, numbers: Tensor) -> Tensor:
    """Return a new key for each key and number, which are broadcast. Keys are int64 with 32 bits."""
    return _mixed(keys ^ _mixed(numbers + 1))


def _mixed(x: Tensor) -> Tensor:
    """Hash 32-bit values by xorshifts and multiplications."""
    for _ in range(2):  # the factor is small enough for int64
        x = ((x ^ (x >> 16)) * 0x45D9F3B) & _BITS
    return x ^ (x >> 16)


def random_bits(keys: Tensor, sizes: Sequence[int], starts: Sequence[int] = ()) -> Tensor:
    """Return uniform int32 values of the shape [*keys.shape, *sizes].

    starts: the coordinates of the first value, if these are a part of a larger tensor.
    """
    *outer, last = (range(start, start + size) for size, start in zip_longest(sizes or (1,), starts, fillvalue=0))
    for axis in outer:
        keys = joined(keys[..., None], torch.arange(axis.start, axis.stop, device=keys.device))
    # Only this product has the full size. It wraps around, and an odd factor permutes the values modulo 2**32.
    factors = _mixed(torch.arange(last.start + 1, last.stop + 1, device=keys.device) << 8) | 1
    bits = (keys - 2**31).int()[..., None] * (factors - 2**31).int()
    return bits if sizes else bits[..., 0]


def is_below(bits: Tensor, probability: float) -> Tensor:
    """Return a mask that is true with this probability."""
    if probability >= 1:
        return torch.ones_like(bits, dtype=torch.bool)
    return bits < int(probability * 2**32) - 2**31


def attention_with_dropout(
    q_BNTH: Tensor, k_BKSH: Tensor, v_BKSH: Tensor, mask: Tensor | None, keys_BN: Tensor, rate: float, scale: float
) -> Tensor:
    """Return attention in which probabilities are dropped. No fused kernel takes such a mask.

    `mask` is as in torch's `scaled_dot_product_attention`, and None is the causal one. The backward pass computes the
    scores again, so only those of one row exist at a time.
    """
    attend = partial(checkpoint, _attend, use_reentrant=False, preserve_rng_state=False)
    masks = [None] * len(q_BNTH) if mask is None else mask.expand(len(q_BNTH), *([1, 1, 1, *mask.shape][-3:]))
    rows = zip(q_BNTH, k_BKSH, v_BKSH, masks, keys_BN, strict=True)
    return torch.stack([attend(*row, rate, scale) for row in rows])


def _attend(
    q_NTH: Tensor, k_KSH: Tensor, v_KSH: Tensor, mask: Tensor | None, keys_N: Tensor, rate: float, scale: float
) -> Tensor:
    k_NSH, v_NSH = (x.repeat_interleave(len(q_NTH) // len(x), 0) for x in (k_KSH, v_KSH))
    scores_NTS = q_NTH.float() @ k_NSH.float().mT * scale
    if mask is None:
        mask = torch.ones(scores_NTS.shape[1:], dtype=torch.bool, device=q_NTH.device).tril()
    scores_NTS = scores_NTS.masked_fill(~mask, -math.inf) if mask.dtype is torch.bool else scores_NTS + mask
    is_blind_NT1 = scores_NTS.isneginf().all(-1, keepdim=True)  # torch gives such a query zeros
    is_dropped_NTS = is_below(random_bits(keys_N, scores_NTS.shape[1:]), rate) | is_blind_NT1
    kept_NTS = scores_NTS.masked_fill(is_blind_NT1, 0).softmax(-1).masked_fill(is_dropped_NTS, 0)
    return kept_NTS.to(v_NSH.dtype) @ v_NSH * (1 / (1 - rate) if rate < 1 else 0)
