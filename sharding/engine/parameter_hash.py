"""The hash by which replicas prove that they hold the same parameters. It does not depend on the layout."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

import torch
import torch.distributed as dist
from blake3 import blake3
from torch import Tensor

from sharding.accelerators import accelerator
from sharding.engine.host_copies import host_blocks
from sharding.engine.process_group import COLLECTIVE_TIMEOUT
from sharding.limits import allowed_cores

HASH_BYTES = 16
MAX_THREADS = 4
"""The maximum number of threads. Together they hash about as fast as a bus copies."""
THREADS_FROM = 1 << 22
"""Parameters of a stage. With fewer, starting threads takes longer than it saves."""


class Weights(Protocol):
    """fp32 weights of which a rank may have a part only."""

    @property
    def is_partitioned(self) -> bool:
        """Whether any rank lacks some of them."""

    def own_weights(self, name: str) -> Tensor:
        """Return a whole parameter, on any device. If they are partitioned, a copy on the CPU, with -0.0 for the
        elements that this rank lacks: its bits are the smallest int32."""


class ParameterHash:
    """Hashes with BLAKE3, also while another thread computes microbatches. All ranks must make the same calls.

    Args:
        weights: they must not change meanwhile.
        names: of the trained parameters.
        frozen: a hash of the others.
        count: of the trained elements.
        device: that computes.
    """

    def __init__(self, weights: Weights, names: Iterable[str], frozen: bytes, count: int, device: str) -> None:
        self._weights = weights
        self._names = sorted(names)
        self._frozen = frozen
        self._accelerator = accelerator(device)
        self._card = self._accelerator.selected()
        """A new thread does not know it."""
        self._threads = min(MAX_THREADS, allowed_cores()) if count >= THREADS_FROM else 1
        self._group = dist.new_group(backend="gloo", timeout=COLLECTIVE_TIMEOUT) if weights.is_partitioned else None
        """A process group for the hash alone, because the calls of two threads have no common order on all ranks."""

    def __call__(self) -> str:
        """Return the hash."""
        total = blake3(self._frozen)
        one = blake3(max_threads=self._threads)
        with self._accelerator.side_stream(self._card):  # beside the microbatches, but after the update
            for name in self._names:
                values = self._weights.own_weights(name).reshape(-1)
                if self._group is not None:
                    dist.all_reduce(values.view(torch.int32), dist.ReduceOp.MAX, self._group)
                one.reset()
                for block in host_blocks(values):
                    one.update(block.numpy().data.cast("B"))
                total.update(name.encode() + one.digest())
        return total.hexdigest(length=HASH_BYTES)
