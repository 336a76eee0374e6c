"""Moves the fp32 values of many parameters from one layout of the local ranks to another, in a few large calls.

A *layout* says which piece of each parameter every rank has. The gradient, the master weights and a saved state can
each have another one. Parameters travel together in *buckets* of limited size, one collective call for each.

All ranks know both layouts, so they plan the same calls without a message. On GPUs, no call makes the host wait.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.engine.host_copies import copy_values, moved
from sharding.parallel.pieces import Layout, Piece, whole_size
from sharding.plan.gradient_sums import update_bucket

Read = Callable[[str], Tensor]
"""Returns the flat values of this rank's piece of a parameter, on any device. They are only read."""
_MAX_BUCKET = 1 << 27
"""Parameters share a call up to this many values. A larger buffer is no faster, and fits no block that the passes have
left in torch's cache."""


@dataclass(frozen=True)
class _Transfer:
    """Elements of a parameter that one rank has and another one needs. That may be the same rank."""

    name: str
    sender: int
    receiver: int
    common: Piece


@dataclass
class _Bucket:
    """The parameters of one call."""

    loads: list[int]
    """The values that each rank sends and receives."""
    transfers: list[_Transfer] = field(default_factory=list)
    """Those in which this rank takes part."""


class Redistribution:
    """Gives each rank its pieces of `targets`. Only elements that a rank lacks travel, with one all-to-all a bucket.

    The constructor only plans. It intersects each rank's target with the sources to get `_Transfer`s, and packs those
    into buckets. `run` can then be called for every step. It reuses one buffer, which on rank 1 of three is:

        | to rank 0 | to rank 2 | from rank 0 | from rank 2 |

    Args:
        sources: what the ranks have, of at least the parameters of `targets`.
        targets: what they need.
        rank: this process's number among all local ranks.
        device: the device that the ranks send from.
        group: all local ranks, if not their usual process group.
        adds: whether elements that several ranks have are added. Otherwise they must be equal.
    """

    def __init__(
        self,
        sources: Layout,
        targets: Layout,
        rank: int,
        device: torch.device | str,
        group: dist.ProcessGroup | None = None,
        *,
        adds: bool = False,
    ) -> None:
        self._sources = {name: sources[name][rank] for name in targets}
        self._targets = {name: pieces[rank] for name, pieces in targets.items()}
        self._rank = rank
        self._device = device
        self._group = group
        self._adds = adds
        self._local: list[_Transfer] = []
        """The transfers of parameters of which nothing travels."""
        self._buckets: list[_Bucket] = []
        capacity = min(_MAX_BUCKET, _capacity(sources[name] for name in targets))
        for name, pieces in targets.items():
            self._plan(list(self._transfers(name, sources[name], pieces)), len(pieces), capacity)

    def _transfers(self, name: str, sources: Sequence[Piece], targets: Sequence[Piece]) -> Iterator[_Transfer]:
        """Yield the transfers that fill each rank's target. Unless `adds`, a piece has only one sender."""
        ranks = len(sources)
        for receiver, target in enumerate(targets):
            covered = set()
            for distance in range(ranks if target else 0):  # its own piece comes first
                sender = (receiver + distance) % ranks
                common = sources[sender].common(target)
                if common and (self._adds or common not in covered):
                    covered.add(common)
                    yield _Transfer(name, sender, receiver, common)

    def _plan(self, transfers: list[_Transfer], ranks: int, capacity: int) -> None:
        """Put a parameter into the first bucket with room. So ranks send at the same time, each its own parameters."""
        loads = [0] * ranks
        for transfer in transfers:
            if transfer.sender != transfer.receiver:
                loads[transfer.sender] += len(transfer.common)
                loads[transfer.receiver] += len(transfer.common)
        own = [transfer for transfer in transfers if self._rank in (transfer.sender, transfer.receiver)]
        if not any(loads):
            self._local += own
            return
        for bucket in self._buckets:
            together = [load + more for load, more in zip(bucket.loads, loads, strict=True)]
            if max(together) <= capacity:
                bucket.loads = together
                bucket.transfers += own
                return
        self._buckets.append(_Bucket(loads, own))

    def run(self, read: Read) -> Iterator[tuple[str, Tensor]]:
        """Yield the flat values of this rank's target pieces, in an order of its own. A collective call.

        Use each before you ask for the next, and do not write to it. One that has not travelled may be what `read` has
        returned. All ranks must exhaust the iterator, and make no other collective call meanwhile.
        """
        largest_load = max((bucket.loads[self._rank] for bucket in self._buckets), default=0)
        buffer = torch.empty(largest_load, dtype=torch.float32, device=self._device)
        for bucket in self._buckets:
            yield from self._assembled(bucket.transfers, self._exchange(bucket, buffer, read), read)
        del buffer
        yield from self._assembled(self._local, {}, read)

    def _exchange(self, bucket: _Bucket, buffer: Tensor, read: Read) -> dict[_Transfer, Tensor]:
        """Send and receive a bucket; return what has arrived."""
        outgoing = [transfer for transfer in bucket.transfers if transfer.receiver != self._rank]
        incoming = [transfer for transfer in bucket.transfers if transfer.sender != self._rank]
        outgoing.sort(key=lambda transfer: transfer.receiver)
        incoming.sort(key=lambda transfer: transfer.sender)
        sent_counts = [0] * len(bucket.loads)
        received_counts = [0] * len(bucket.loads)
        offset = 0
        for transfer in outgoing:
            sent_counts[transfer.receiver] += len(transfer.common)
            for view in self._sources[transfer.name].views(read(transfer.name), transfer.common):
                copy_values(buffer[offset : offset + view.numel()], view)
                offset += view.numel()
        for transfer in incoming:
            received_counts[transfer.sender] += len(transfer.common)
        received = buffer[offset : offset + sum(received_counts)]
        dist.all_to_all_single(received, buffer[:offset], received_counts, sent_counts, group=self._group)
        pieces = torch.split(received, [len(transfer.common) for transfer in incoming])
        return dict(zip(incoming, pieces, strict=True))

    def _assembled(
        self, transfers: list[_Transfer], arrived: dict[_Transfer, Tensor], read: Read
    ) -> Iterator[tuple[str, Tensor]]:
        """Yield this rank's target pieces, put together from what has arrived and what it had already."""
        by_name: dict[str, list[_Transfer]] = {}
        for transfer in transfers:
            if transfer.receiver == self._rank:
                by_name.setdefault(transfer.name, []).append(transfer)
        for name, parts in by_name.items():
            target = self._targets[name]
            if len(parts) == 1 and len(parts[0].common) == len(target):
                yield name, self._values(parts[0], arrived, read)
                continue
            piece = torch.empty(len(target), dtype=torch.float32, device=self._device)
            if self._adds:
                piece.zero_()
            for transfer in parts:
                views = target.views(piece, transfer.common)
                values = moved(self._values(transfer, arrived, read), self._device)
                for view, part_values in zip(views, torch.split(values, [view.numel() for view in views]), strict=True):
                    if self._adds:
                        view.add_(part_values.view(view.shape))
                    else:
                        view.copy_(part_values.view(view.shape))
            yield name, piece

    def _values(self, transfer: _Transfer, arrived: dict[_Transfer, Tensor], read: Read) -> Tensor:
        if transfer.sender != self._rank:
            return arrived[transfer]
        views = self._sources[transfer.name].views(read(transfer.name), transfer.common)
        return views[0].reshape(-1) if len(views) == 1 else torch.cat([view.reshape(-1) for view in views])


def gather_whole(
    sources: Layout, read: Read, rank: int, device: torch.device | str, group: dist.ProcessGroup | None = None
) -> Iterator[tuple[str, Tensor]]:
    """Yield each flattened parameter on every rank, in the order of `sources`. A collective call.

    A bucket takes one broadcast from each rank that has some of it. So each parameter must be on one rank, or all of
    them divided as one vector is. The caller may keep the results and write to them.
    """
    capacity = _capacity(sources.values())
    bucket: dict[str, Sequence[Piece]] = {}
    load = 0
    for name, pieces in sources.items():
        if load + whole_size(pieces) > capacity:
            yield from _broadcast(bucket, read, rank, device, group)
            bucket = {}
            load = 0
        bucket[name] = pieces
        load += whole_size(pieces)
    yield from _broadcast(bucket, read, rank, device, group)


def _broadcast(
    bucket: Layout, read: Read, rank: int, device: torch.device | str, group: dist.ProcessGroup | None
) -> Iterator[tuple[str, Tensor]]:
    """Yield a bucket's whole parameters, after each rank has broadcast its range of their concatenation."""
    sizes = {name: whole_size(pieces) for name, pieces in bucket.items()}
    values = torch.empty(sum(sizes.values()), dtype=torch.float32, device=device)
    begins: dict[str, int] = {}
    offset = 0
    for sender, pieces in enumerate(zip(*bucket.values(), strict=True)):
        first = offset
        for name, piece in zip(bucket, pieces, strict=True):
            if not piece:
                continue
            begin = begins.setdefault(name, offset)
            assert begin + piece.start == offset, "a parameter's pieces must follow each other"
            if sender == rank:
                copy_values(values[offset : offset + len(piece)], read(name))
            offset += len(piece)
        if offset > first:
            dist.broadcast(values[first:offset], group=group, group_src=sender)
    for name, size in sizes.items():
        yield name, values.narrow(0, begins.get(name, 0), size)


def _capacity(parameters: Iterable[Sequence[Piece]]) -> int:
    sizes = [whole_size(pieces) for pieces in parameters]
    return update_bucket(sum(sizes), max(sizes, default=0))
