"""The outer step in one pass over the memory, with the bits of `outer.py`. Importing this module compiles it."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from sharding.compiled_loops import compiled

Array = npt.NDArray[np.float32]


@compiled("void(f4[::1], f4[::1], f4[::1], f4, f4)")
def nesterov(weights: Array, difference: Array, velocity: Array, lr: float, momentum: float) -> None:
    """Update weights and velocity in place."""
    for i in range(len(weights)):
        speed = velocity[i] * momentum + difference[i]
        velocity[i] = speed
        weights[i] -= (difference[i] + speed * momentum) * lr
