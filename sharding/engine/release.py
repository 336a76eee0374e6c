"""Frees what an engine has left in its process, so that the process can build another stage."""

from __future__ import annotations

import sys

import torch
import torch.distributed as dist

from sharding.accelerators import accelerator
from sharding.zero.heap import trim_heap

MAX_LEFT_BYTES = 128 << 20
"""The most that torch may still hold of a GPU afterwards. Small tables that all stages share stay in their caches."""


def forget_compiled_code() -> None:
    """Drop torch's compiled graphs, which may refer to a stage's modules.

    torch also compiles a function only a few times in a process.
    """
    if "torch._dynamo" in sys.modules:
        torch.compiler.reset()


def free_device(device: str, parameters: int) -> int:
    """Free the process group and cached memory, and return the bytes that torch still holds of a GPU.

    Call this once the engine of a single rank has been garbage collected.

    parameters: the number of parameters that its stage had.
    """
    if dist.is_initialized():
        dist.destroy_process_group()
    trim_heap(parameters)
    if device == "cpu":
        return 0
    gpu = accelerator(device)
    gpu.synchronize()
    if device == "cuda":  # cuBLAS has a workspace for each thread and stream, which may keep a large block reserved
        getattr(torch._C, "_cuda_clearCublasWorkspaces", lambda: None)()
    gpu.release_cache()
    gpu.reset_peak_memory()
    return gpu.own_memory()[1]
