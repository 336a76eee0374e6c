"""The free memory of this machine and its GPUs."""

from __future__ import annotations

import os
from dataclasses import dataclass

from ray._private.utils import estimate_available_memory  # it knows the limit of a container, as psutil does not

from sharding.measurement.nvidia import find_driver


@dataclass(frozen=True)
class FreeMemory:
    """In bytes."""

    machine: int
    gpus: tuple[int, ...] = ()
    """Of each GPU."""


def free_memory() -> FreeMemory:
    """Ask the operating system, and NVIDIA's driver if there is one."""
    gpus: tuple[int, ...] = ()
    if (driver := find_driver()) is not None:
        # Some versions of Ray hide all GPUs from an actor that has reserved none.
        cards = driver.visible_cards() if os.environ.get("CUDA_VISIBLE_DEVICES") else driver.cards
        gpus = tuple(card.free_bytes for card in cards if card.free_bytes is not None)
    return FreeMemory(estimate_available_memory(), gpus)
