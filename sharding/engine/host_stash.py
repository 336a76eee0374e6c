"""Moves activations from the GPU to host memory while their microbatch waits for its backward pass.

With activation checkpointing, a block keeps only its input. That input always moves, on a stream of its own, unless
`CardRoom` has room for it. Without checkpointing, a block keeps about twenty times as much, so activations move only
when the GPU is nearly full.

The order of calls is `during_forward → put_aside → bring_back`, and then the backward pass fetches what it needs.

torch rounds each pinned block up to a power of two, which the estimate counts for rows of the full length. It also
keeps the smaller blocks of trimmed rows, which are not counted and can at most double that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from sharding.accelerators import accelerator
from sharding.measurement.device import free_memory_share

MIN_FREE = 0.2
"""Share of a GPU's memory below which the activations of the next microbatch leave it. A smaller one may not be enough
for the backward pass; a larger one costs copies that are not necessary."""


class HostStash:
    """Decides for each microbatch where its activations wait for the backward pass.

    Args:
        module: its parameters stay where they are.
        device: the device that computes.
        free: returns the free share of the device's memory.
    """

    def __init__(self, module: nn.Module, device: str, free: Callable[[str], float] = free_memory_share) -> None:
        self._module = module
        self._device = device
        self._free = free

    @property
    def _always(self) -> bool:
        """Whether activations move however much memory is free: on a GPU with activation checkpointing."""
        return self._device != "cpu" and bool(getattr(self._module, "activation_checkpointing", False))

    def put_aside(self, *tensors: Tensor) -> tuple[Tensor, ...]:
        """Free the device's memory of a stage's input and output, and return their values for `bring_back`.

        The tensors themselves have to stay, because the backward pass begins and ends at them.
        """
        values = tuple(accelerator(tensor.device).offload(tensor.detach()) for tensor in tensors if self._always)
        if not values:
            return values
        for tensor in tensors:
            # One element, broadcast to the old shape, replaces the storage.
            tensor.data = tensor.new_empty(()).expand(tensor.shape)
        return values

    def bring_back(self, values: Sequence[Tensor], *tensors: Tensor) -> None:
        """Undo `put_aside`."""
        for kept, tensor in zip(values, tensors, strict=False):
            tensor.data = accelerator(tensor.device).fetch(kept, tensor.device)()

    def during_loss(self) -> AbstractContextManager[None]:
        """Move the inputs of the last stage's blocks. Its backward pass follows at once, so nothing else has to."""
        return self.during_forward() if self._always and torch.is_grad_enabled() else nullcontext()

    @contextmanager
    def during_forward(self) -> Iterator[None]:
        """Move what the forward pass inside this context keeps, unless it may stay on the device."""
        if not self._always and self._free(self._device) >= MIN_FREE:
            yield
            return
        parameters = {parameter.untyped_storage().data_ptr() for parameter in self._module.parameters()}
        newest: _Offloaded | None = None

        def pack(tensor: Tensor) -> Any:
            nonlocal newest
            if isinstance(tensor, nn.Parameter) or tensor.untyped_storage().data_ptr() in parameters:
                return tensor
            if 0 in tensor.stride():  # a copy of a broadcast mask would lose the alignment that CUDA's attention needs
                return tensor
            if not self._always:  # the device is nearly full, so nothing may linger there or come back early
                return _Offloaded(tensor.cpu(), tensor.device)
            newest = _Offloaded(accelerator(tensor.device).offload(tensor.detach()), tensor.device, newest)
            return newest

        with torch.autograd.graph.saved_tensors_hooks(pack, _unpack):
            yield


class _Offloaded:
    """A tensor in host memory. The backward pass needs the one `before` it next, which is fetched ahead."""

    def __init__(self, values: Tensor, device: torch.device, before: _Offloaded | None = None) -> None:
        self._values = values
        self._device = device
        self._before = before
        self._arrived: Callable[[], Tensor] | None = None

    def _fetch(self) -> Callable[[], Tensor]:
        if self._arrived is None:
            self._arrived = accelerator(self._device).fetch(self._values, self._device)
        return self._arrived

    def take(self) -> Tensor:
        """Return the tensor on its device."""
        arrived = self._fetch()
        self._arrived = None
        if self._before is not None:
            self._before._fetch()
        return arrived()


def _unpack(packed: Tensor | _Offloaded) -> Tensor:
    return packed if isinstance(packed, Tensor) else packed.take()
