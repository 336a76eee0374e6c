"""CPU loops that traverse a large stage's memory only once.

Importing this module compiles them with Numba; `host_kernels.py` decides when.

The updates have the bits of their rules in `reproducible.py` and `outer.py`, since each operation rounds once.
Loops that only read take four quarters side by side, because a core then gets 1.5 times the bandwidth.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from sharding.compiled_loops import compiled

Array = npt.NDArray[np.float32]
_READ = "Array(f4, 1, 'C', readonly=True)"


@compiled("void(f4[::1], f4[::1], f4[::1], f4, f4)")
def nesterov(weights: Array, difference: Array, velocity: Array, lr: float, momentum: float) -> None:
    """Update weights and velocity in place."""
    for i in range(len(weights)):
        speed = velocity[i] * momentum + difference[i]
        velocity[i] = speed
        weights[i] -= (difference[i] + speed * momentum) * lr


@compiled(f"void(f4[::1], {_READ}, f4[::1], f4[::1], f4[::1])")
def adamw(weights: Array, gradient: Array, mean: Array, square: Array, factors: Array) -> None:
    """Update weights and moments in place. The factors are the gradient's, 1 - beta1, 1 - beta2, and the rule's."""
    clip, rest1, rest2, beta1, beta2, rate, scale, eps, kept = factors
    for i in range(len(weights)):
        clipped = gradient[i] * clip
        first = mean[i] * beta1 + clipped * rest1
        second = square[i] * beta2 + clipped * clipped * rest2
        mean[i] = first
        square[i] = second
        weights[i] = weights[i] * kept - first / (np.sqrt(second) * scale + eps) * rate


@compiled(f"f8({_READ})", fastmath={"reassoc"})
def sum_of_squares(values: Array) -> float:
    """Return the sum of the squares, computed in float64."""
    n = len(values) // 4
    a, b, c, d = values[:n], values[n : 2 * n], values[2 * n : 3 * n], values[3 * n :]
    total = 0.0
    for i in range(n):
        total += np.float64(a[i]) ** 2 + np.float64(b[i]) ** 2 + np.float64(c[i]) ** 2 + np.float64(d[i]) ** 2
    for value in d[n:]:
        total += np.float64(value) ** 2
    return total


@compiled("i8[::1](i4[:, ::1], i4[::1])")
def weighted_rows(bits_RC: npt.NDArray[np.int32], weights_C: npt.NDArray[np.int32]) -> npt.NDArray[np.int64]:
    """Return the sum of each row's products with the weights, modulo 2^64."""
    sums_R = np.empty(len(bits_RC), np.int64)
    last = len(bits_RC) - 1
    n = last // 4 + 1
    # One row from each quarter at a time. A number beyond the end repeats the last row, which does no harm.
    for a in range(n):
        b, c, d = min(a + n, last), min(a + 2 * n, last), min(a + 3 * n, last)
        of_a = of_b = of_c = of_d = np.int64(0)
        for column in range(len(weights_C)):
            weight = np.int64(weights_C[column])
            of_a += bits_RC[a, column] * weight
            of_b += bits_RC[b, column] * weight
            of_c += bits_RC[c, column] * weight
            of_d += bits_RC[d, column] * weight
        sums_R[a], sums_R[b], sums_R[c], sums_R[d] = of_a, of_b, of_c, of_d
    return sums_R
