"""Chooses a shard's device and dtype, and explains what goes wrong with a GPU.

A shard calls `choose_device` and `prepare_device` when it starts, so that an unusable GPU fails early and with a
remedy. `explaining_memory` turns a later lack of memory into an error that names the settings which would help.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

import torch
import torch.distributed as dist

from sharding.accelerators import AMD, APPLE, accelerator, has_cards
from sharding.config import ModelConfig
from sharding.devices import Device, DeviceMemoryError, PassMemoryError, UnusableGpuError, is_wsl
from sharding.engine.process_group import check_bus
from sharding.local_config import LocalConfig
from sharding.measurement.nvidia import find_driver, fitting_build
from sharding.measurement.processor_type import Multiplier, is_faster_in_bf16
from sharding.packages import NO_TORCHAO, has_torchao, torch_command

GIB = 1 << 30
BF16_WIDTH = 1024
"""Narrower models stay in fp32 on a CPU. Their matmuls are much smaller than the one that is measured."""
OUT_OF_MEMORY = ("out of memory", "ALLOC_FAILED", "can't allocate memory")
"""CUDA, cuBLAS and the CPU's allocator raise plain RuntimeErrors with these words."""
FULL_UNDER_WSL = "device not ready"
"""The message with which the driver of Windows can report a GPU that is nearly full."""


def choose_device(kind: str) -> str:
    """Return cpu, cuda or mps for `local.device`. Raises UnusableGpuError for a GPU on which torch cannot compute."""
    if kind == "cpu" or (kind == "auto" and not has_cards()):
        return "cpu"
    device = "mps" if kind == "mps" else "cuda"
    if not (APPLE.count() if device == "mps" else has_cards()):
        check_gpu(device=device)
    return device


def check_gpu(index: int | None = None, device: str = "cuda") -> None:
    """Compute one matmul on a GPU, by default the selected one. Raises UnusableGpuError.

    torch calls a GPU available even if it has no kernels for it.
    """
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            ones = torch.ones(8, 8, device=device if index is None else f"{device}:{index}")
            if (ones @ ones).sum().item() != 8**3:
                raise RuntimeError("a product is wrong")
    except (RuntimeError, AssertionError) as error:  # a build for CPUs asserts
        if is_out_of_memory(error):
            problem = "the GPU's memory is full"
            remedy = "End other programs that use it"
            raise UnusableGpuError(problem, remedy) from error
        raise _unusable(str(error).strip().partition("\n")[0].partition(". ")[0].rstrip("."), device) from error


def _unusable(cause: str, device: str) -> UnusableGpuError:
    """Return the error for a GPU on which torch has failed, with the remedy for its vendor and driver."""
    instead = "or set local.device=cpu"
    if accelerator(device) is APPLE:
        problem = f"torch {torch.__version__} cannot use Apple's GPU: {cause}"
        return UnusableGpuError(problem, f"Use a Mac with Apple silicon and macOS 14 or newer, {instead}")
    if accelerator(device) is AMD:
        problem = f"torch {torch.__version__} (built for ROCm {torch.version.hip}) cannot use an AMD GPU: {cause}"
        return UnusableGpuError(problem, f"Check `rocminfo` and that you are in the group `render`, {instead}")
    wheel = f"torch {torch.__version__} (built for {f'CUDA {torch.version.cuda}' if torch.version.cuda else 'CPUs'})"
    driver = find_driver()
    if driver is None or not driver.cards:
        problem = f"{wheel} cannot use a GPU, and no NVIDIA driver reports one: {cause}"
        return UnusableGpuError(problem, f"Check `nvidia-smi`, {instead}")
    cards = " and ".join(dict.fromkeys("{} (capability {}.{})".format(c.name, *c.capability) for c in driver.cards))
    problem = "{} cannot use {} with driver {} (up to CUDA {}.{}): {}".format(
        wheel, cards, driver.version, *driver.cuda, cause
    )
    build = fitting_build(driver)
    if not build:
        remedy = "Install NVIDIA's driver 580 or newer"
    elif build == f"cu{torch.version.cuda}".replace(".", ""):
        remedy = "Build and driver fit; check `nvidia-smi` and CUDA_VISIBLE_DEVICES"
    else:
        remedy = f"Run `{torch_command(build)}`"
    return UnusableGpuError(problem, f"{remedy}, {instead}")


def prepare_device(
    device: str,
    local: LocalConfig,
    model_type: Literal["fp32", "bf16"],
    model: ModelConfig | None = None,
    decodes: Multiplier | None = None,
) -> Device:
    """Try the selected device, and choose the dtype. A collective call: all ranks of a participant get the same.

    On a CPU, `auto` times bf16 if the `model` may gain by it: for training, or for the matmuls of `decodes`.
    Raises UnusableGpuError and BusError, and ModuleNotFoundError for FP8 without torchao.
    """
    in_fp8 = local.dtype == "fp8" and decodes is None  # generation stays in bf16
    if in_fp8 and not has_torchao():
        raise ModuleNotFoundError(NO_TORCHAO)
    if device == "cpu":
        measures = local.dtype == "auto" and model is not None and _may_gain_by_bf16(model, trains=not decodes)
        is_faster = measures and _on_all_ranks(is_faster_in_bf16(decodes), device, local)
        return Device("CPU", local.compute_type(model_type, has_bf16=is_faster), has_fp8_products=in_fp8)
    check_gpu(device=device)
    if local.world_size > 1:
        check_bus(device)
    if is_wsl():  # there a full GPU raises no error, and Windows moves its memory into the machine's
        accelerator(device).limit_to_free_memory()
    gpu = accelerator(device).properties()
    has_bf16 = _on_all_ranks(gpu.has_bf16, device, local) if local.dtype == "auto" else gpu.has_bf16
    if in_fp8 and not accelerator(device).multiplies_fp8():
        problem = f"{gpu.name} cannot multiply in FP8, which needs a GPU such as the H100, L4 or RTX 4090"
        raise UnusableGpuError(problem, "Set local.dtype=auto")
    return Device(gpu.name, local.compute_type(model_type, has_bf16=has_bf16), gpu.capability, gpu.has_bf16, in_fp8)


def _may_gain_by_bf16(model: ModelConfig, *, trains: bool) -> bool:
    """Whether bf16 is worth timing on a CPU: the model must be wide enough, and must not need more memory in bf16.

    The memory was checked for fp32. That is also enough for bf16, unless all weights are trained.
    """
    return (model.lora_rank > 0 or not trains) and model.hidden_size >= BF16_WIDTH


def _on_all_ranks(holds: bool, device: str, local: LocalConfig) -> bool:
    if local.world_size == 1:
        return holds
    everywhere = torch.tensor(int(holds), device=device)
    dist.all_reduce(everywhere, dist.ReduceOp.MIN)
    return bool(everywhere)


def is_out_of_memory(error: BaseException) -> bool:
    """Whether an error says that a device has no memory left."""
    words = (*OUT_OF_MEMORY, FULL_UNDER_WSL) if is_wsl() else OUT_OF_MEMORY
    return isinstance(error, MemoryError | torch.OutOfMemoryError) or any(phrase in str(error) for phrase in words)


@contextmanager
def explaining_memory(local: LocalConfig, *, in_pass: bool = False, serves: bool = False) -> Iterator[None]:
    """Turn a lack of memory into a DeviceMemoryError that names remedies.

    Args:
        local: the settings of the shard, whose device is not `auto`.
        in_pass: a forward or backward pass is computed. The error is then a PassMemoryError.
        serves: the shard only answers requests.
    """
    try:
        yield
    except (RuntimeError, MemoryError) as error:
        if isinstance(error, DeviceMemoryError | UnusableGpuError) or not is_out_of_memory(error):
            raise
        on_gpu = local.device != "cpu" and not isinstance(error, MemoryError) and "CPUAllocator" not in str(error)
        useful = {
            "local.activation_checkpointing=true": in_pass and local.activation_checkpointing is not True,
            "a smaller train.microbatch_size": in_pass,
            "a smaller serve.cache_mb": serves,
            "local.dtype=auto": on_gpu and local.dtype in ("model", "fp32"),
            "local.zero_stage=3": not serves and local.copies > 1 and local.zero_stage < 3,
            "local.offload=cpu": not serves and on_gpu and local.for_device().offload == "none",
            "local.offload=disk": not serves and not on_gpu and local.offload != "disk",
            "a larger GPU by CUDA_VISIBLE_DEVICES": on_gpu and _has_unlike_cards(),
        }
        remedies = "".join(f"{remedy}, " for remedy, helps in useful.items() if helps)
        text = f"{_gpu_memory(local.device) if on_gpu else 'the machine'} is out of memory. "
        text += f"Use {remedies}more layout.stages, or end other programs."
        # Without its cause, which Ray would send along, and which needs torch in the process that receives it.
        raise (PassMemoryError if in_pass else DeviceMemoryError)(text) from None


def _has_unlike_cards() -> bool:
    driver = find_driver()
    return driver is not None and len({card.name for card in driver.cards}) > 1


def _gpu_memory(device: str) -> str:
    gpu = accelerator(device)
    try:
        free, total = gpu.memory()
        _, own = gpu.own_memory()
        sizes = f"{total / GIB:.1f} GiB, of which this shard has {own / GIB:.1f} and {free / GIB:.1f} are free"
        return f"{gpu.properties().name} ({sizes})"
    except RuntimeError:  # it has not even room for CUDA's context
        return "the GPU"
