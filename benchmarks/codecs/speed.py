"""How long a codec takes to encode and decode a MB, on one core."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

import torch

from sharding.codecs.base import Known
from sharding.codecs.boundary import build_boundary
from sharding.config import CodecConfig, ModelConfig

MODEL = ModelConfig(hidden_size=4096, vocab_size=1024)
TOKENS = 256
REPEATS = 7


@dataclass(frozen=True)
class CodingTime:
    """Milliseconds of CPU time for a MB of fp32 activations."""

    encode: float
    decode: float


def measure_coding(codec: CodecConfig) -> CodingTime:
    """Measure a codec at a hidden size of 4096."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    x_BTD = torch.randn(1, TOKENS, MODEL.hidden_size)
    forward = build_boundary(codec, MODEL).forward
    known = Known(torch.randint(0, MODEL.vocab_size, (1, TOKENS - 1)))
    arrays = forward.encode(x_BTD, known)
    calls: tuple[Callable[[], object], ...] = (
        lambda: forward.encode(x_BTD, known),
        lambda: forward.decode(arrays, known=known),
    )
    times = [_fastest(call) * 1e6 / x_BTD.nbytes for call in calls]
    torch.set_num_threads(threads)
    return CodingTime(*times)


def _fastest(call: Callable[[], object]) -> float:
    """Return the milliseconds of CPU time of the fastest of several calls."""
    times = []
    for _ in range(REPEATS):
        began = time.process_time()
        call()
        times.append(time.process_time() - began)
    return min(times) * 1e3
