"""Reads several numbers from a device with one wait."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor


class DeviceReads:
    """Collects fp32 scalars of one device until one of them is needed."""

    def __init__(self) -> None:
        self._waiting: list[tuple[Tensor, Callable[[float], None]]] = []

    def later(self, scalar: Tensor, take: Callable[[float], None]) -> None:
        """Let `take` have the value with the next `now` or `flush`."""
        self._waiting.append((scalar, take))

    def now(self, scalar: Tensor) -> float:
        """Return a value, and read all others with it."""
        found: list[float] = []
        self.later(scalar, found.append)
        self.flush()
        return found[0]

    def flush(self) -> None:
        """Read the values that wait, if there are any."""
        waiting = self._waiting
        self._waiting = []
        if not waiting:
            return
        values = torch.stack([scalar for scalar, _ in waiting]).tolist()
        for (_, take), value in zip(waiting, values, strict=True):
            take(value)
