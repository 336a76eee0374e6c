"""Sends gradients to the ranks that keep their sum, in buckets, while the backward pass goes on.

This is for ranks without room for the whole sum. One bucket travels while the next one is filled. On GPUs, NCCL
reduces it on a stream of its own, and waiting for it holds up only the computing stream, never the host.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.engine.rank_parts import RankParts
from sharding.parallel.local_ranks import LocalRanks


@dataclass
class _Bucket:
    """A buffer of packed gradients, and the reductions that are under way for it.

    Gradients are packed as they come, so a parameter may span buckets. Each run of values for one rank is one reduce:

        values:  | c for rank 1 | b for rank 1 | b for rank 0 | a for rank 0 | not filled yet |
        runs:    (1, 0)                        (0, this place)
    """

    values: Tensor
    filled: int = 0
    runs: list[tuple[int, int]] = field(default_factory=list)
    """The rank and the first place of each range that goes to one rank."""
    own: list[tuple[Tensor, Tensor, bool]] = field(default_factory=list)
    """Each range that this rank keeps, its place in the sum, and whether that counts as zero."""
    calls: list[Any] = field(default_factory=list)


class GradientBuckets:
    """Packs gradients into buckets, and reduces each range to the rank that keeps its sum.

    All ranks that hold the same slices must make the same calls, in the same order.

    Args:
        parts: how the sum is divided among them.
        total: this rank's part of the sum.
        ranks: the local ranks.
        size: the number of values in a bucket.
    """

    def __init__(self, parts: RankParts, total: Tensor, ranks: LocalRanks, size: int) -> None:
        self._parts = parts
        self._total = total
        self._ranks = ranks
        self._size = size
        self._filling: _Bucket | None = None
        self._travelling: _Bucket | None = None

    def add(self, name: str, values: Tensor, *, to_zero: bool) -> None:
        """Take this rank's flat gradient of a parameter. It is in the sum after `finish`.

        to_zero: the parameter's sum counts as zero, whatever it holds.
        """
        for rank in reversed(range(self._ranks.copies.size)):  # a backward pass goes from the last rank to the first
            of_part, of_parameter = self._parts.common(name, rank)
            piece = values[of_parameter]
            done = 0
            while done < len(piece):
                bucket = self._filling = self._filling or _Bucket(self._total.new_empty(self._size))
                count = min(len(piece) - done, self._size - bucket.filled)
                packed = bucket.values[bucket.filled : bucket.filled + count].copy_(piece[done : done + count])
                if not bucket.runs or bucket.runs[-1][0] != rank:
                    bucket.runs.append((rank, bucket.filled))
                if rank == self._ranks.copies.rank:
                    bucket.own.append((packed, self._total[of_part][done : done + count], to_zero))
                bucket.filled += count
                done += count
                if bucket.filled == self._size:
                    self._send(bucket)

    def _send(self, bucket: _Bucket) -> None:
        """Start to reduce a bucket. Then finish the previous bucket, and reuse its memory for the next."""
        stops = [first for _, first in bucket.runs[1:]] + [bucket.filled]
        group = self._ranks.copies.processes
        for (rank, first), stop in zip(bucket.runs, stops, strict=True):
            bucket.calls.append(dist.reduce(bucket.values[first:stop], group=group, group_dst=rank, async_op=True))
        earlier = self._travelling
        self._travelling = bucket
        self._filling = None
        if earlier is not None:
            _add_to_sum(earlier)
            self._filling = _Bucket(earlier.values)

    def finish(self) -> None:
        """Complete the sum, and free the buckets."""
        if self._filling is not None and self._filling.filled:
            self._send(self._filling)
        if self._travelling is not None:
            _add_to_sum(self._travelling)
        self._filling = None
        self._travelling = None

    def drop(self) -> None:
        """Free the buckets without sending any more. The sum is undefined afterwards."""
        self._filling = None
        self.finish()


def _add_to_sum(bucket: _Bucket) -> None:
    """Wait for a bucket's reductions, and add this rank's ranges to its sum."""
    for call in bucket.calls:
        call.wait()
    for packed, total, to_zero in bucket.own:
        torch.add(packed, 0.0 if to_zero else total, out=total)
