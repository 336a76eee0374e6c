"""A checksum that a device computes from fp32 values where they are. It finds faults, but can be forged.

Replicas that trust each other compare it instead of a hash, so no weight has to leave its device (`parameter_hash.py`).

It is the sum of each element's bits times an odd weight of its row and one of its column, modulo 2^64. So a single
wrong element always changes it, and the checksums of any pieces of a tensor add up to that of the whole.

Legend: R rows, C columns.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from sharding.optimizers.host_kernels import host_kernels
from sharding.parallel.pieces import Piece

FLAT_WIDTH = 4096
"""The row length of a vector that has no shape."""
AT_ONCE = {"cpu": 1 << 17, "cuda": 3 << 20}
"""Elements that are widened to 64 bits at once: fewer than for a gradient's norm, so that a GPU's peak stays."""
_MIXER = 0x2545F4914F6CDD1D


def checksum(values: Tensor, piece: Piece, width: int = FLAT_WIDTH) -> Tensor:
    """Return an int64 scalar on the device of the flat `values`, without waiting for it.

    piece: says where they are in their tensor, whose rows have `width` elements.
    """
    total = torch.zeros((), dtype=torch.int64, device=values.device)
    kernels = host_kernels(values)
    for bits_RC, row, column in _blocks(values.view(torch.int32), piece, width):
        rows, columns = bits_RC.shape
        # The columns' weights fit 32 bits, which CPUs multiply four times as fast.
        weights_C = (_odd_weights(column, column + columns, values.device) >> 32) | 1
        if kernels is not None:
            sums_R = torch.from_numpy(kernels.weighted_rows(bits_RC.numpy(), weights_C.int().numpy()))
        else:
            chunks = 2 + bits_RC.numel() // AT_ONCE.get(values.device.type, AT_ONCE["cuda"])
            sums_R = torch.cat([(some_RC * weights_C).sum(1) for some_RC in bits_RC.chunk(chunks)])
        total += (sums_R * _odd_weights(row, row + rows, values.device)).sum()
    return total


def _blocks(bits: Tensor, piece: Piece, width: int) -> Iterator[tuple[Tensor, int, int]]:
    """Yield the rest of a row, whole rows, and the beginning of a row, each with its first row and column."""
    held_width = piece.columns or width
    element = piece.start
    while element < piece.stop:
        remaining = piece.stop - element
        columns = min(remaining, held_width - element % held_width)
        rows = remaining // columns if columns == held_width else 1
        yield bits[element - piece.start :][: rows * columns].view(rows, columns), *divmod(piece.place(element), width)
        element += rows * columns


def _odd_weights(start: int, stop: int, device: torch.device) -> Tensor:
    """Return a pseudo-random odd int64 for each index. An odd factor cannot turn an error into 0 modulo 2^64."""
    mixed = torch.arange(start + 1, stop + 1, device=device) * _MIXER
    return ((mixed ^ (mixed >> 29)) * _MIXER) | 1
