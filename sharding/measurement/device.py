"""The speed and the memory of the device that a shard computes on."""

from __future__ import annotations

import re
import time
from typing import Final

import torch

from sharding.accelerators import accelerator

GPU_FLOPS: Final = {
    "H200": 989e12,
    "H100 NVL": 835e12,
    "H100 PCIe": 756e12,
    "H100": 989e12,
    "A100": 312e12,
    "L40S": 362e12,
    "L4": 121e12,
}
"""Words in a GPU's name -> FLOP/s of dense bf16 matmuls, from NVIDIA's data sheets (half of the numbers there
that assume sparsity). The first match counts. The speed of other devices and dtypes is measured."""
MATRIX: Final = {"cpu": 384, "cuda": 4096}
"""Size of the square matrices for the measurement: a matmul takes milliseconds, but reaches full speed."""
REPEATS = 3


def peak_flops(device: str, dtype: torch.dtype) -> float:
    """Return the FLOP/s that a device reaches at most in matmuls of this dtype."""
    if device != "cpu" and dtype is torch.bfloat16:
        words = set(re.split(r"\W+", accelerator(device).properties().name))
        known = next((flops for name, flops in GPU_FLOPS.items() if words.issuperset(name.split())), None)
        if known is not None and "MIG" not in words:  # a slice has the name of its whole GPU
            return known
    return _measured_flops(device, dtype)


def _measured_flops(device: str, dtype: torch.dtype) -> float:
    """Time some matmuls and return the FLOP/s of the fastest, because other programs may use the device, too."""
    size = MATRIX["cpu" if device == "cpu" else "cuda"]
    matrix = torch.ones(size, size, dtype=dtype, device=device)
    fastest = float("inf")
    for other in (matrix, matrix.T) * REPEATS:  # without bf16 instructions, one order is many times as fast
        synchronize(device)
        began = time.perf_counter()
        used = time.thread_time()
        torch.mm(matrix, other)
        synchronize(device)
        seconds = time.perf_counter() - began
        used = time.thread_time() - used
        if device == "cpu" and torch.get_num_threads() == 1 and used > 0:  # without the waits for a CPU
            seconds = min(seconds, used)
        fastest = min(fastest, seconds)
    return 2 * size**3 / fastest


def synchronize(device: str) -> None:
    """Wait until the device has finished what it was given."""
    accelerator(device).synchronize()


def free_memory_share(device: str) -> float:
    """Return which share of a GPU's memory this process could still allocate; 1 on a CPU."""
    if device == "cpu":
        return 1.0
    free, total = accelerator(device).memory()
    used, reserved = accelerator(device).own_memory()
    return (free + reserved - used) / total


def peak_memory(device: str) -> int:
    """Return the most bytes that this process had on the device at any time; on a CPU all its memory."""
    return accelerator(device).peak_memory()
