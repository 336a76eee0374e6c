"""Large copies between host memory and a GPU, block by block through pinned memory.

The bus moves one block while the CPU works on the next. So a few blocks are pinned, however large a stage is.
torch keeps them for the next copy, and gives none out again before the bus is done with it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from sharding.accelerators import accelerator
from sharding.codecs.base import Array

BLOCK = 1 << 22
"""Elements that are copied at once: 16 MiB of fp32, a millisecond on the bus."""


def host_blocks(values: Tensor) -> Iterator[Tensor]:
    """Yield the elements of a flat tensor in order, in host memory. Do not write to them."""
    if values.is_cpu:
        yield values
        return
    gpu = accelerator(values.device)
    under_way: list[tuple[Tensor, Callable[[], None]]] = []
    for block in torch.split(values, BLOCK):
        copied = _staging(block, values).copy_(block, non_blocking=gpu.has_streams)
        under_way.append((copied, gpu.record_event(values.device)))
        if len(under_way) > 1:
            yield _arrived(*under_way.pop(0))
    yield _arrived(*under_way.pop())


def copy_values(target: Tensor, source: Tensor) -> Tensor:
    """Copy as many elements as a contiguous tensor has into it, on any devices, rounded to its type; return it."""
    flat = target.view(-1)
    values = source.reshape(-1)
    if flat.is_cpu == values.is_cpu:
        flat.copy_(values)
    elif flat.is_cpu:
        for block, arrived in zip(torch.split(flat, BLOCK), host_blocks(values), strict=True):
            block.copy_(arrived)
    else:
        gpu = accelerator(target.device)
        for block, source_block in zip(torch.split(flat, BLOCK), torch.split(values, BLOCK), strict=True):
            staged = _staging(source_block, target).copy_(source_block)
            gpu.record_event(target.device)()  # wait, or the CPU would pin ever more blocks
            block.copy_(staged, non_blocking=gpu.has_streams)
    return target


def moved(values: Tensor, device: torch.device | str) -> Tensor:
    """Return the values on a device; the same tensor if it is there already."""
    if values.is_cpu == (torch.device(device).type == "cpu"):
        return values
    return copy_values(torch.empty(values.shape, dtype=values.dtype, device=device), values)


def host_tensor(length: int, out: Array | None) -> Tensor:
    """Return a host tensor for this many fp32 values: a view of `out`, if there is one."""
    return torch.empty(length, dtype=torch.float32) if out is None else torch.from_numpy(out)


def to_host(flat: Tensor, out: Array | None) -> Array:
    """Return an fp32 copy of a flat tensor in host memory, in `out` if there is one."""
    array: Array = copy_values(host_tensor(len(flat), out), flat).numpy()
    return array


def _staging(like: Tensor, on_gpu: Tensor) -> Tensor:
    """Return a host buffer with the shape of `like` and the dtype of `on_gpu`, pinned if the device supports that."""
    return torch.empty(like.shape, dtype=on_gpu.dtype, pin_memory=accelerator(on_gpu.device).pins)


def _arrived(block: Tensor, wait: Callable[[], None]) -> Tensor:
    wait()
    return block
