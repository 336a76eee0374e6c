"""The hash by which replicas prove that they hold the same parameters. It does not depend on the layout.

It is a hash of each parameter's digest. So ranks that divide the weights also divide the work: each parameter is hashed
by one rank that has much of it, and only the rest of it and the digests travel.

Ranks that trust each other compare a checksum instead, for which no weight leaves its device.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

import numpy as np
import torch
import torch.distributed as dist
from blake3 import blake3
from torch import Tensor

from sharding.accelerators import accelerator
from sharding.engine.checksum import checksum
from sharding.engine.host_copies import host_blocks
from sharding.engine.process_group import COLLECTIVE_TIMEOUT
from sharding.engine.redistribution import Redistribution
from sharding.limits import allowed_cores
from sharding.parallel.pieces import Layout, distinct, whole_size, with_owners

HASH_BYTES = 16
DIGEST_BYTES = 32
"""The length of one parameter's digest."""
MAX_THREADS = 4
"""The maximum number of threads. Together they hash about as fast as a bus copies."""
THREADS_FROM = 1 << 22
"""The fewest elements that are hashed by several threads. With fewer, starting them takes longer than it saves."""


class Weights(Protocol):
    """fp32 weights of which a rank may have a part only."""

    @property
    def layout(self) -> Layout:
        """The piece that each rank has of every parameter."""

    def own_piece(self, name: str) -> Tensor:
        """Return the flat values of this rank's piece, on any device."""

    @property
    def is_partitioned(self) -> bool:
        """Whether any rank lacks some of them."""

    def own_weights(self, name: str) -> Tensor:
        """Return a whole parameter, on any device. If they are partitioned, a copy on the CPU, with -0.0 for the
        elements that this rank lacks: its bits are the smallest int32."""


class ParameterHash:
    """Hashes with BLAKE3, also while another thread computes microbatches. All ranks must make the same calls.

    Args:
        weights: the weights to hash. They must not change during a call.
        names: the names of the trained parameters.
        frozen: a hash of the frozen parameters.
        count: the number of trained elements.
        device: the device that computes.
    """

    def __init__(self, weights: Weights, names: Iterable[str], frozen: bytes, count: int, device: str) -> None:
        self._weights = weights
        self._names = sorted(names)
        self._frozen = frozen
        self._accelerator = accelerator(device)
        self._card = self._accelerator.selected()
        """The selected GPU. The selection is per thread, so a hashing thread has to be told."""
        self._threads = min(MAX_THREADS, allowed_cores()) if count >= THREADS_FROM else 1
        self._group: dist.ProcessGroup | None = None
        """A process group for the hash alone, because the calls of two threads have no common order on all ranks."""
        self._to_owners: Redistribution | None = None
        if weights.is_partitioned:
            group = dist.new_group(backend="gloo", timeout=COLLECTIVE_TIMEOUT)
            assert isinstance(group, dist.ProcessGroup), "every rank is a member"
            self._group = group
            owned = with_owners(weights.layout, _owners(weights.layout, self._names))
            self._to_owners = Redistribution(weights.layout, owned, dist.get_rank(), "cpu", self._group)

    def __call__(self) -> str:
        """Return the hash."""
        if self._to_owners is None:
            parameters: Iterable[tuple[str, Tensor]] = ((name, self._weights.own_weights(name)) for name in self._names)
        else:
            parameters = self._to_owners.run(self._weights.own_piece)
        digests = np.zeros((len(self._names), DIGEST_BYTES), np.uint8)
        digest_of = dict(zip(self._names, digests, strict=True))
        hasher = blake3(max_threads=self._threads)
        with self._accelerator.side_stream(self._card):  # beside the microbatches, but after the update
            for name, values in parameters:
                hasher.reset()
                for block in host_blocks(values.reshape(-1)):
                    hasher.update(block.numpy().data.cast("B"))
                digest_of[name][:] = np.frombuffer(hasher.digest(), np.uint8)
        if self._group is not None:  # the digests of other ranks' parameters are zero
            dist.all_reduce(torch.from_numpy(digests), group=self._group)
        total = blake3(self._frozen)
        for name, digest in digest_of.items():
            total.update(name.encode() + digest.tobytes())
        return total.hexdigest(length=HASH_BYTES)

    def checksum(self, shapes: Mapping[str, tuple[int, ...]]) -> str:
        """Return a hash of each parameter's checksum."""
        rank = dist.get_rank()
        sums = []
        with self._accelerator.side_stream(self._card):
            for name in self._names:
                pieces = self._weights.layout[name]
                piece = pieces[rank] if self._group is None else distinct(pieces)[rank]
                if piece:
                    (values,) = pieces[rank].views(self._weights.own_piece(name), piece)
                    # The row length is the last dimension, or 1 for a scalar.
                    sums.append((name, checksum(values, piece, (1, *shapes[name])[-1])))
            host_sums = torch.stack([total for _, total in sums]).tolist() if sums else []
        by_name = dict(zip((name for name, _ in sums), host_sums, strict=True))
        totals = torch.tensor([by_name.get(name, 0) for name in self._names], dtype=torch.int64)
        if self._group is not None:
            dist.all_reduce(totals, group=self._group)
        return blake3(self._frozen + totals.numpy().tobytes()).hexdigest(length=HASH_BYTES)


def _owners(layout: Layout, names: Sequence[str]) -> dict[str, int]:
    """Return the rank that hashes each parameter: of those that have large pieces, the one with the least work."""
    work: Counter[int] = Counter()
    owners = {}
    for name in names:
        pieces = layout[name]
        largest = max(map(len, pieces))
        candidates = [rank for rank, piece in enumerate(pieces) if 2 * len(piece) >= largest]
        owners[name] = min(candidates, key=work.__getitem__)
        work[owners[name]] += whole_size(pieces)
    return owners
