"""Rank 0 reads a state and broadcasts it to the other local ranks, so that its bytes are read once."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.engine.named_state import SliceAddress, StateSlice


def from_first_rank(
    inventory: Sequence[StateSlice], tensors: Iterable[tuple[SliceAddress, Tensor]] | None, device: str
) -> Iterator[tuple[StateSlice, Tensor]]:
    """Yield the inventory's tensors on every rank. A collective call.

    Args:
        inventory: the slices of the state, the same on all ranks.
        tensors: on rank 0 the slices with their values, in the order of the inventory; None on the other ranks.
        device: a device that the process group's backend can send from.

    Raises:
        ValueError: on rank 0, `tensors` does not match the inventory; on the other ranks, rank 0 failed.
        Exception: on rank 0, any error of `tensors`.
    """
    source = iter(tensors) if tensors is not None else None
    for expected in inventory:
        read_ok = torch.ones(1, dtype=torch.int32, device=device)
        values = torch.empty(expected.sizes, dtype=getattr(torch, expected.dtype), device=device)
        failure: Exception | None = None
        if source is not None:
            try:
                values.copy_(_next(source, expected))
            except Exception as error:  # the other ranks wait for the broadcast: report the failure to them first
                failure = error
                read_ok.zero_()
        dist.broadcast(read_ok, 0)
        if failure is not None:
            raise failure
        if not read_ok.item():
            raise ValueError("local rank 0 could not read the state; its own error says why.")
        dist.broadcast(values, 0)
        yield expected, values


def _next(source: Iterator[tuple[SliceAddress, Tensor]], expected: StateSlice) -> Tensor:
    """Return the values of the next tensor. Raises ValueError unless it is the `expected` one."""
    address, values = next(source, (None, None))
    if address is None or values is None:
        raise ValueError(f"the state ends before tensor {expected.name!r}.")
    if (address.name, tuple(address.offsets)) != (expected.name, expected.offsets) or tuple(
        values.shape
    ) != expected.sizes:
        shape = tuple(values.shape)
        raise ValueError(f"tensor {expected.name!r} was expected, but the state has {address.name!r} of shape {shape}.")
    return values
