"""Matrix products that have the same bits on all machines, and orthogonalisations by such products.

A matrix product adds many numbers, and its last bits depend on the order of the additions, which differs between
processors, libraries and numbers of threads. Here the factors are rounded first, to so few digits that float64 holds
every sum of their products exactly. Then no addition rounds, and the order does not matter (Ozaki et al., Numerical
Algorithms 59, 2012, split factors like this). The factors keep 19 to 22 binary digits, relative to the largest element
of their row or column; float32 has 24, and other implementations of Muon compute with the 8 digits of bfloat16.

A GPU gets the same sums faster from products of bytes: consumer GPUs multiply int8 several hundred times as fast as
float64. Nothing is rounded, so the result is that of a product in float64 (Ootomo et al., arXiv 2306.11975).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from functools import cache

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

log = logging.getLogger("tessera.shards")
SLICES = 3
"""The bytes, or digits to base 256, into which an element is split."""
MAX_TERMS = (1 << 17) - 1
"""The maximum number of terms in a sum. int32 holds this many products of two bytes."""
TILE = 32
"""cuBLAS multiplies int8 only in some sizes; all multiples of this are among them."""
COEFFICIENTS = (3.4445, -4.7750, 2.0315)
"""The coefficients of the Newton-Schulz iteration, as `torch.optim.Muon` has them."""
ITERATIONS = 5
SMALLEST_NORM = 1e-7
"""Matrices with a smaller norm are not scaled up to norm 1."""
FLOAT64_DIGITS = 53
MAX_DIGITS = 22
"""The most binary digits of a rounded element: three bytes hold them, with the sign."""
FEW_COLUMNS = 32
"""Up to this many columns are orthogonalised one after the other, which is quicker than many small exact products."""


def sliced_product(a: Tensor, b: Tensor) -> Tensor:
    """Return a @ b.T in float64. The elements are whole numbers up to 2^22, and the sums stay within 2^53.

    Each element is split into three int8 digits, x = x0 + 256 x1 + 256^2 x2. The result is the sum of the nine int8
    matmuls ai @ bj.T, each times 256^(i + j). Below, `place` is i + j.
    """
    left = _slices(a)
    right = left if b is a else _slices(b)
    total = torch.zeros(len(left[0]), len(right[0]), dtype=torch.float64, device=a.device)
    for place in reversed(range(2 * SLICES - 1)):  # Horner's rule
        total *= 256
        for left_digit in range(max(0, place - SLICES + 1), min(place, SLICES - 1) + 1):
            right_digit = place - left_digit
            # In a @ a.T, the product of digits (i, j) is the transpose of that of (j, i), so only one is computed.
            if b is a and left_digit > right_digit:
                continue
            product = torch._int_mm(left[left_digit], right[right_digit].T)
            total += product
            if b is a and left_digit < right_digit:
                total += product.T
    return total[: len(a), : len(b)]


def _slices(matrix: Tensor) -> list[Tensor]:
    """Return the digits to base 256, from -128 to 127, the lowest first, with zeros up to whole tiles."""
    rest = pad(matrix.int(), (0, -matrix.shape[1] % TILE, 0, -matrix.shape[0] % TILE)).contiguous()
    digits = []
    for _ in range(SLICES - 1):
        rest = rest + 128
        digits.append(((rest & 255) - 128).to(torch.int8))
        rest >>= 8
    return [*digits, rest.to(torch.int8)]


@cache
def multiplies_bytes(device: torch.device) -> bool:
    """Whether a device should use `sliced_product`: a GPU on which a trial is right. A CPU is as fast in float64."""
    if device.type == "cpu":
        return False
    trial = (torch.arange(40.0 * 70, dtype=torch.float64, device=device).view(40, 70) - 1400) * 2995
    try:
        if torch.equal(sliced_product(trial, trial[:9]), trial @ trial[:9].T):
            return True
        reason = "the result is wrong"
    except torch.OutOfMemoryError:
        raise
    except RuntimeError as error:
        reason = str(error)
    log.warning("This GPU cannot multiply int8 (%s). Muon uses float64, which can take minutes a step.", reason)
    return False


def exact_product(a: Tensor, b: Tensor) -> Tensor:
    """Return a @ b, float64 matrices, after rounding the rows of a and the columns of b."""
    return _product_of_rows(a, b.T)


def _product_of_rows(a: Tensor, b: Tensor) -> Tensor:
    """Return the exact a @ b.T. With `b is a`, it takes less work."""
    digits = _digits(a)
    if a.shape[1] > MAX_TERMS or not multiplies_bytes(a.device):
        left = _rounded(a, digits, 1)
        return left @ (left if b is a else _rounded(b, digits, 1)).T
    whole_a, unit_a = _multiples(a, digits, 1)
    whole_b, unit_b = (whole_a, unit_a) if b is a else _multiples(b, digits, 1)
    return sliced_product(whole_a, whole_b).mul_(unit_a).mul_(unit_b.T)


def precise_product(a: Tensor, b: Tensor) -> Tensor:
    """Return a @ b with twice as many digits as `exact_product`, from three exact products."""
    return precise_multiplier(b)(a)


def precise_multiplier(b: Tensor) -> Callable[[Tensor], Tensor]:
    """Return a function for the `precise_product` of any a with this b, which is split only once."""
    digits = _digits(b.T)
    high_b = _rounded(b, digits, 0)
    low_b = _rounded(b - high_b, digits, 0)

    def multiply(a: Tensor) -> Tensor:
        high_a = _rounded(a, digits, 1)
        small = (high_a @ low_b).add_(_rounded(a - high_a, digits, 1) @ high_b)
        return small.add_(high_a @ high_b)

    return multiply


def gram_schmidt(matrix: Tensor) -> Tensor:
    """Return the Q of a float64 matrix's QR decomposition, by recursive block Gram-Schmidt; NaN for a zero column."""
    if matrix.shape[1] <= FEW_COLUMNS:
        return _column_by_column(matrix)
    left, right = matrix.chunk(2, 1)
    left = gram_schmidt(left)
    return torch.cat((left, gram_schmidt(right - precise_product(left, precise_product(left.T, right)))), 1)


def cholesky(matrix: Tensor) -> tuple[Tensor, Tensor]:
    """Return the lower triangular L with L @ L.T = a positive definite float64 matrix, and its inverse."""
    if len(matrix) == 1:
        return matrix.sqrt(), 1 / matrix.sqrt()
    half = len(matrix) // 2
    lower = torch.zeros_like(matrix)
    inverse = torch.zeros_like(matrix)
    lower[:half, :half], inverse[:half, :half] = cholesky(matrix[:half, :half])
    lower[half:, :half] = below = precise_product(matrix[half:, :half], inverse[:half, :half].T)
    lower[half:, half:], inverse[half:, half:] = cholesky(matrix[half:, half:] - precise_product(below, below.T))
    inverse[half:, :half] = -precise_product(inverse[half:, half:], precise_product(below, inverse[:half, :half]))
    return lower, inverse


def _column_by_column(matrix: Tensor) -> Tensor:
    """Modified Gram-Schmidt. Every operation is rounded correctly, and sums add their terms in ascending order."""
    rows = matrix.T.cpu().numpy().copy()
    with np.errstate(all="ignore"):
        for number, row in enumerate(rows):
            products = np.sort(rows[number:] * row).cumsum(1)[:, -1:]
            norm = np.sqrt(products[0])
            row /= norm
            rows[number + 1 :] -= products[1:] / norm * row
    return torch.from_numpy(rows).T.to(matrix.device)


def _digits(a: Tensor) -> int:
    """Return the binary digits d that both factors may keep: a sum of n products needs 2 d + log2(n) <= 53."""
    return min(MAX_DIGITS, (FLOAT64_DIGITS - (a.shape[1] - 1).bit_length()) // 2)


def _rounded(matrix: Tensor, digits: int, dimension: int) -> Tensor:
    """Return the matrix with elements that are whole multiples of one power of two along a dimension."""
    whole, unit = _multiples(matrix, digits, dimension)
    return whole.mul_(unit)


def _multiples(matrix: Tensor, digits: int, dimension: int) -> tuple[Tensor, Tensor]:
    """Return the elements as whole multiples, at most 2^digits, of a unit for each row or column, and the units.

    The units are powers of two; NaN where an element is not finite.
    """
    largest = matrix.abs().amax(dimension, keepdim=True)
    power = torch.where(largest == 0, 1.0, largest / torch.frexp(largest).mantissa)
    unit = power * 2.0**-digits
    return (matrix / unit).round_(), unit


def orthogonalized(matrix: Tensor) -> Tensor:
    """Return the nearest semi-orthogonal matrix, roughly: all its singular values are between 0.7 and 1.2.

    This is Muon's quintic Newton-Schulz iteration (Jordan et al., kellerjordan.github.io/posts/muon). The result is
    float64.
    """
    if matrix.shape[0] > matrix.shape[1]:
        return orthogonalized(matrix.T).T
    a, b, c = COEFFICIENTS
    x = matrix.double()
    gram = _product_of_rows(x, x)
    norm = max(math.sqrt(math.fsum(gram.diagonal().tolist())), SMALLEST_NORM)
    # CUDA would multiply by the reciprocal of a Python number, which rounds twice.
    x = x / x.new_full((), norm)
    gram = gram / x.new_full((), norm * norm)
    for iteration in range(ITERATIONS):
        if iteration:
            gram = _product_of_rows(x, x)
        x = x * a + exact_product(gram * b + _product_of_rows(gram, gram) * c, x)
    return x.add_(0.0)  # the sign of a zero may depend on how it was summed
