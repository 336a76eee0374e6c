"""Measures whether this CPU multiplies faster in bf16 than in fp32, as it may with AVX-512 BF16 or AMX.

Legend: R rows, I inputs, O outputs.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache, partial
from time import perf_counter

import torch
from torch import Tensor

Multiplier = Callable[[Tensor], Callable[[Tensor], object]]
"""Takes a weight [O, I], and returns the function that multiplies rows [R, I] by it."""
INSTRUCTIONS = ("avx512_bf16", "amx_bf16", "bf16")
"""torch's names for the bf16 instructions of x86 and of ARM."""
WORTH = 1.5
"""bf16 matmuls have to be this many times as fast, since other operations gain nothing, and bf16 rounds more."""
TRAINING_SIZES = (256, 2048, 2048)
DECODING_SIZES = (1, 8192, 4096)
"""R, O and I. The weight of decoding is larger than most caches, as a stage is."""
REPEATS = 4


def has_bf16_instructions() -> bool:
    """Whether the CPU has bf16 instructions. Without them, a bf16 matmul is emulated and may take very long."""
    capabilities: dict[str, object] = getattr(
        torch.cpu, "get_capabilities", dict
    )()  # earlier versions of torch lack it
    return any(capabilities.get(name) for name in INSTRUCTIONS)


def _both_passes(weight_OI: Tensor) -> Callable[[Tensor], object]:
    return lambda x_RI: x_RI @ weight_OI.T @ weight_OI


@cache
def is_faster_in_bf16(decodes: Multiplier | None = None) -> bool:
    """Whether bf16 matmuls are `WORTH` times as fast as fp32's. It is measured once in a process, with its threads.

    By default it times the matmuls of training. `decodes` gives the way of multiplying to time for decoding.
    """
    if not has_bf16_instructions():
        return False
    rows, outputs, inputs = TRAINING_SIZES if decodes is None else DECODING_SIZES
    multiplier = decodes or _both_passes
    calls = {
        dtype: partial(multiplier(torch.ones(outputs, inputs, dtype=dtype)), torch.ones(rows, inputs, dtype=dtype))
        for dtype in (torch.float32, torch.bfloat16)
    }
    fastest = dict.fromkeys(calls, math.inf)
    for dtype in [*calls] * REPEATS:  # in turn, because other programs may use the CPU meanwhile
        began = perf_counter()
        calls[dtype]()
        fastest[dtype] = min(fastest[dtype], perf_counter() - began)
    return fastest[torch.float32] > WORTH * fastest[torch.bfloat16]
