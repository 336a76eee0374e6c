"""AdamW as one Triton kernel, with the roundings of `reproducible.AdamW`. Importing it needs Triton.

`fused_update.py` calls it. `rest1` and `rest2` are 1 - beta1 and 1 - beta2, the other factors are those of
`AdamW.factors`, and `computed` is the copy of the weights that the module computes with.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import triton
import triton.language as tl
from torch import Tensor

BLOCK = 1024
"""The elements of one program."""
OPTIONS: dict[str, Any] = {"enable_fp_fusion": False}
"""A fused multiply-add would round once, where a CPU rounds twice."""


@triton.jit  # type: ignore[untyped-decorator]
def _adamw(  # type: ignore[no-untyped-def]
    weights, gradients, means, squares, computed, count,
    gradient_scale, beta1, rest1, beta2, rest2, rate, scale, eps, kept,
    block: tl.constexpr, writes_computed: tl.constexpr,
):  # fmt: skip
    places = tl.program_id(0).to(tl.int64) * block + tl.arange(0, block)
    is_inside = places < count
    gradient = tl.load(gradients + places, is_inside) * gradient_scale
    mean = tl.load(means + places, is_inside) * beta1 + gradient * rest1
    square = tl.load(squares + places, is_inside) * beta2 + gradient * gradient * rest2
    change = tl.div_rn(mean, tl.sqrt_rn(square) * scale + eps) * rate
    weight = tl.load(weights + places, is_inside) * kept - change
    tl.store(means + places, mean, is_inside)
    tl.store(squares + places, square, is_inside)
    tl.store(weights + places, weight, is_inside)
    if writes_computed:
        tl.store(computed + places, weight.to(computed.dtype.element_ty), is_inside)


def update(
    factors: Sequence[float], weights: Tensor, gradient: Tensor, state: Sequence[Tensor], scale: float, computed: Tensor
) -> None:
    """Do what `update_elements` does for AdamW, and round the new weights into `computed`. All tensors are flat."""
    beta1, beta2, *others = factors
    numbers = map(float, (scale, beta1, 1.0 - beta1, beta2, 1.0 - beta2, *others))
    count = len(weights)
    writes_computed = computed.data_ptr() != weights.data_ptr()
    _adamw[(triton.cdiv(count, BLOCK),)](
        weights, gradient, *state, computed, count, *numbers, BLOCK, writes_computed, **OPTIONS
    )
