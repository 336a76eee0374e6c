"""What other processes learn about a shard's device: its name, and its errors. Does not import torch."""

from __future__ import annotations

import os
import platform
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from sharding.local_config import LocalConfig

BF16_CAPABILITY = (8, 0)
"""Older GPUs have no tensor cores for bf16, and emulate it."""
FP8_CAPABILITY = (8, 9)
"""Older GPUs have no tensor cores for FP8."""
NO_DIRECT_TRANSFERS = "NCCL_P2P_DISABLE"
"""With this variable at 1, NCCL and AMD's RCCL send values between GPUs through the main memory."""
WITHOUT_C_COMPILER = {"TORCH_DISABLE_NATIVE_JIT": "1"}
"""Keeps torch from giving some eager operators to Triton, which needs a C compiler. torch reads it at its import."""


def need_no_c_compiler() -> None:
    """Keep the eager operators of this process and its children from Triton, unless the user has chosen otherwise."""
    for name, value in WITHOUT_C_COMPILER.items():
        os.environ.setdefault(name, value)


@dataclass(frozen=True)
class DeviceProperties:
    """What torch says about a device."""

    name: str
    memory_bytes: int
    has_bf16: bool
    """Whether it computes in bf16 at least as fast as in fp32."""
    capability: tuple[int, int] | None = None


@dataclass(frozen=True)
class Device:
    """Where a shard computes, and with which dtype."""

    name: str
    compute_type: Literal["fp32", "bf16"]
    capability: tuple[int, int] | None = None
    """The compute capability of a GPU."""
    native_bf16: bool | None = None
    """See `has_bf16`. If it is None, the capability is NVIDIA's and decides."""
    has_fp8_products: bool = False
    """Whether linear layers multiply in FP8, which a CPU emulates."""

    @property
    def has_bf16(self) -> bool:
        """Whether it is a GPU with tensor cores for bf16."""
        if self.native_bf16 is not None:
            return self.native_bf16
        return self.capability is not None and self.capability >= BF16_CAPABILITY


def describe_devices(devices: Iterable[Device]) -> str:
    """Describe a participant's devices as `CPU, fp32` or `2 x NVIDIA L4 + NVIDIA A10, bf16`."""
    listed = list(devices)
    names = (name if count == 1 else f"{count} x {name}" for name, count in Counter(d.name for d in listed).items())
    if not listed:
        return ""
    return f"{' + '.join(names)}, {describe_type(listed[0].compute_type, listed[0].has_fp8_products)}"


def describe_type(compute_type: str, has_fp8_products: bool) -> str:
    """Describe what a shard computes with as `fp32` or `bf16 with FP8 products`."""
    return f"{compute_type} with FP8 products" if has_fp8_products else compute_type


def describe_ranks(local: LocalConfig, compute_type: str) -> str:
    """Return how a participant uses its devices, as `tensor parallel 2, data parallel 1, ZeRO 1`."""
    local = local.for_device()
    parts = [f"tensor parallel {local.tensor_parallel}", f"data parallel {local.data_parallel}"]
    if local.expert_parallel > 1:
        parts.append(f"expert parallel {local.expert_parallel}")
    if local.context_parallel > 1:
        parts.append(f"context parallel {local.context_parallel}")
    parts.append(f"ZeRO {local.zero_stage_with(compute_type)}")
    if local.offload != "none":
        parts.append(f"offload to {local.offload}")
    return ", ".join(parts)


def is_wsl() -> bool:
    """Whether this Linux runs inside Windows."""
    return "microsoft" in platform.release().lower()


@cache
def may_pin() -> bool:
    """Whether memory can be pinned. Under WSL there is so little of it that allocations fail."""
    return not is_wsl()


class UnusableGpuError(RuntimeError):
    """A shard is to compute on a GPU, and torch cannot. The message names driver and wheel."""

    def __init__(self, problem: str, remedy: str) -> None:
        super().__init__(problem, remedy)
        self.problem = problem
        self.remedy = remedy

    def __str__(self) -> str:
        return f"{self.problem}. {self.remedy}."


class BusError(RuntimeError):
    """The GPUs of a participant cannot exchange values. The message names the usual cause and its remedy."""


class DeviceMemoryError(RuntimeError):
    """A shard has run out of memory. The message says which settings help."""


class PassMemoryError(DeviceMemoryError):
    """A shard has run out of memory in a forward or backward pass, where activation checkpointing helps."""
