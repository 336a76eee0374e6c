"""Large copies between the machine's memory and a GPU, block by block through pinned memory.

The bus moves one block while the processor works on the next. So a few blocks are pinned, however large a stage is.
torch keeps them for the next copy, and gives none out again before the bus is done with it.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from sharding.codecs.base import Array
from sharding.devices import may_pin

BLOCK = 1 << 22
"""Elements that are copied at once: 16 MiB of fp32, a millisecond on the bus."""


def host_blocks(values: Tensor) -> Iterator[Tensor]:
    """Yield the elements of a flat tensor in order, in the machine's memory. Do not write to them."""
    if values.is_cpu:
        yield values
        return
    under_way: list[tuple[Tensor, torch.cuda.Event]] = []
    for block in torch.split(values, BLOCK):
        copied = _staging(block, block.dtype).copy_(block, non_blocking=True)
        under_way.append((copied, torch.cuda.current_stream(values.device).record_event()))
        if len(under_way) > 1:
            yield _arrived(*under_way.pop(0))
    yield _arrived(*under_way.pop())


def copy_values(target: Tensor, source: Tensor) -> Tensor:
    """Copy as many elements as a contiguous tensor has into it, on any devices, rounded to its type; return it."""
    flat, values = target.view(-1), source.reshape(-1)
    if flat.is_cpu == values.is_cpu:
        flat.copy_(values)
    elif flat.is_cpu:
        for block, arrived in zip(torch.split(flat, BLOCK), host_blocks(values), strict=True):
            block.copy_(arrived)
    else:
        for block, given in zip(torch.split(flat, BLOCK), torch.split(values, BLOCK), strict=True):
            staged = _staging(given, target.dtype).copy_(given)
            torch.cuda.current_stream(target.device).synchronize()  # else the processor would pin ever more blocks
            block.copy_(staged, non_blocking=True)
    return target


def moved(values: Tensor, device: torch.device | str) -> Tensor:
    """Return the values on a device; the same tensor if it is there already."""
    if values.is_cpu == (torch.device(device).type == "cpu"):
        return values
    return copy_values(torch.empty(values.shape, dtype=values.dtype, device=device), values)


def host_tensor(length: int, out: Array | None) -> Tensor:
    """Return room for so many fp32 values in the machine's memory: `out`, if there is one."""
    return torch.empty(length, dtype=torch.float32) if out is None else torch.from_numpy(out)


def to_host(flat: Tensor, out: Array | None) -> Array:
    """Return an fp32 copy of a flat tensor in the machine's memory, in `out` if there is one."""
    array: Array = copy_values(host_tensor(len(flat), out), flat).numpy()
    return array


def _staging(like: Tensor, dtype: torch.dtype) -> Tensor:
    return torch.empty(like.shape, dtype=dtype, pin_memory=may_pin())


def _arrived(block: Tensor, copied: torch.cuda.Event) -> Tensor:
    copied.synchronize()
    return block
