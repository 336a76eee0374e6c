"""Random matrices that are the same on all machines. Callers must not write to them."""

from __future__ import annotations

import hashlib
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor


def fixed_signs(rows: int, columns: int, device: torch.device) -> Tensor:
    """Return values of 1 and -1, fp32 [rows, columns]."""
    return _signs(_table_rows(rows), columns, device)[:rows]


def _table_rows(rows: int) -> int:
    """Round up to a power of two, so that trimmed microbatches share a few cached tables.

    The first rows of a table do not depend on its length.
    """
    return 1 << (rows - 1).bit_length()


@lru_cache(maxsize=16)
def _signs(rows: int, columns: int, device: torch.device) -> Tensor:
    return _uniform(b"signs", rows, columns).sign().to(device, torch.float32)


def fixed_dither(rows: int, columns: int, device: torch.device) -> Tensor:
    """Return uniform values between -0.5 and 0.5, fp32 [rows, columns]."""
    return _dither(_table_rows(rows), columns, device)[:rows]


@lru_cache(maxsize=8)
def _dither(rows: int, columns: int, device: torch.device) -> Tensor:
    return (_uniform(b"dither", rows, columns) / 256).to(device, torch.float32)


@lru_cache(maxsize=8)
def fixed_rotation(size: int, device: torch.device) -> Tensor:
    """Return an orthogonal matrix, fp32 [size, size]."""
    return orthonormal(_uniform(b"rotation", size, size)).to(device, torch.float32)


@lru_cache(maxsize=4)
def hadamard(size: int, device: torch.device) -> Tensor:
    """Return the orthogonal and symmetric Hadamard matrix, fp32 [size, size]. `size` is a power of two."""
    matrix = torch.ones(1, 1)
    while len(matrix) < size:
        matrix = torch.kron(torch.tensor([[1.0, 1.0], [1.0, -1.0]]), matrix)
    return matrix.div_(size**0.5).to(device)


def orthonormal(matrix: Tensor) -> Tensor:
    """Return the Q of a square matrix's QR decomposition, with the signs that make it unique."""
    q, r = torch.linalg.qr(matrix)
    signed: Tensor = q * torch.where(r.diagonal() < 0, -1.0, 1.0)
    return signed


def _uniform(seed: bytes, rows: int, columns: int) -> Tensor:
    """Return float64 values around 0. They come from a hash, because random generators change between versions."""
    values = np.frombuffer(hashlib.shake_128(seed).digest(rows * columns), np.uint8)
    return torch.from_numpy(values.reshape(rows, columns) - 127.5)
