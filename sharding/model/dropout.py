"""Dropout of the inputs of LoRA's adapters, as a function of the seed, the step and the microbatch.

A microbatch may be computed again by another replica, on another kind of device or with other local ranks, and must
meet the same mask. torch's generators differ between devices. So each token and each input of a layer gets a key from a
hash, and a value is dropped if the product of its two keys, modulo 2**32, is among the smallest (multiplicative
hashing).

Legend: B batch, T tokens, D the inputs of a layer.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn

from sharding.parallel.layers import SlicedLinear
from sharding.plan.pairs import PassId

SPARE_TOKENS = 64
"""The number of extra keys in each row, because sequence parallelism pads the tokens to a multiple of its ranks."""


class AdapterDropout:
    """Drops values before every adapter of a stage, with the probability `rate`, in the passes that `run` makes."""

    def __init__(self, stage: nn.Module, rate: float, seed: int, device: str = "cpu") -> None:
        self._rate = rate
        self._seed = seed
        self._device = device
        self._keys_BT: Tensor | None = None
        if not rate:
            return
        for name, layer in stage.named_modules():
            if isinstance(layer, SlicedLinear) and layer.lora_scale:
                weight_slice = layer.weight_slice
                # Keys are drawn for the whole layer and then sliced, so the mask does not depend on tensor parallelism.
                # They are made odd, because multiplying by an odd number permutes the values modulo 2**32.
                keys_D = (
                    self._keys(name, weight_slice.shape[1]).narrow(0, weight_slice.offsets[1], weight_slice.sizes[1])
                    | 1
                )
                layer.lora_A.register_forward_pre_hook(partial(self._drop, keys_D))

    def run(self, forward: Callable[[], Tensor], id: PassId | None, rows: range, tokens: int, first: int = 0) -> Tensor:
        """Return the result of a forward pass over these rows of a microbatch. Without an `id`, nothing is dropped.

        The pass has this many tokens of each row, from `first` on.
        """
        keys_BT = None
        if self._rate and id is not None:
            count = first + tokens + SPARE_TOKENS
            keys_BT = torch.stack([self._keys(f"{id.step} {id.index} {row}", count)[first:] for row in rows])
        self._keys_BT = keys_BT
        result = forward()
        # Activation checkpointing runs the blocks again in the backward pass. Other microbatches may have replaced the
        # keys by then, so a hook restores them.
        if self._rate and result.requires_grad:
            result.register_hook(lambda _: setattr(self, "_keys_BT", keys_BT))  # type: ignore[no-untyped-call]
        return result

    def _keys(self, name: str, count: int) -> Tensor:
        """Return `count` pseudo-random int32 keys for `name`.

        The first keys do not depend on `count`, so trimming a microbatch does not change its mask.
        """
        data = hashlib.shake_128(f"dropout {self._seed} {name}".encode()).digest(4 * count)
        return torch.frombuffer(bytearray(data), dtype=torch.int32).to(self._device)

    def _drop(self, keys_D: Tensor, adapter: nn.Module, inputs: tuple[Tensor]) -> Tensor:
        """Mask an adapter's input, and scale the rest up to keep its expected value. This is a forward pre-hook."""
        (x,) = inputs
        keys_BT = self._keys_BT
        if keys_BT is None:
            return x
        rows = len(keys_BT)
        tokens = x.shape[:-1].numel()
        if tokens % rows == 0 and tokens <= keys_BT.numel():
            keys = keys_BT[:, : tokens // rows]
        else:  # an expert gets only some of the tokens
            keys = keys_BT.flatten()[torch.arange(tokens, device=x.device) % keys_BT.numel()]
        # The int32 product wraps around, so it is uniform from -2**31 on. The lowest `rate` of that range is dropped.
        is_kept = keys.reshape(*x.shape[:-1], 1) * keys_D >= int(self._rate * 2**32) - 2**31
        return x * is_kept / (1 - self._rate)
