"""What NVIDIA's driver says about this machine, also under WSL and whatever torch can use. Does not import torch."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pynvml

SLICE_PREFIX = "MIG-"
BRIDGE_LINKS = 4
"""The NVLinks of a bridge between two workstation GPUs. A server's GPUs have more."""


@dataclass(frozen=True)
class Card:
    """One GPU, or one slice of a GPU that is divided by MIG (Multi-Instance GPU)."""

    name: str
    uuid: str
    capability: tuple[int, int]
    free_bytes: int | None
    """The free memory; None for a GPU that shares the machine's memory."""
    has_nvlink: bool = False
    """Whether it has more active links than a bridge."""


@dataclass(frozen=True)
class Driver:
    """The driver and all its GPUs."""

    version: str
    cuda: tuple[int, int]
    """The newest version of CUDA that it runs."""
    cards: tuple[Card, ...]
    slices: tuple[Card, ...] = ()
    """The MIG slices that CUDA_VISIBLE_DEVICES names, as Slurm does. Each has that word as its `uuid`."""

    def visible_cards(self) -> tuple[Card, ...]:
        """Return the GPUs that CUDA_VISIBLE_DEVICES leaves to this process; the driver itself ignores it."""
        if (listed := os.environ.get("CUDA_VISIBLE_DEVICES")) is None:
            return self.cards
        cards = list(self.cards)
        if os.environ.get("CUDA_DEVICE_ORDER") != "PCI_BUS_ID":  # CUDA numbers the fastest first, by its own guess
            cards.sort(key=lambda card: card.capability, reverse=True)
        by_word = {str(number): card for number, card in enumerate(cards)}
        by_word |= {card.uuid: card for card in self.slices}
        visible = []
        for word in map(str.strip, listed.split(",")):
            card = by_word.get(word) or next((gpu for gpu in cards if word and gpu.uuid.startswith(word)), None)
            if card is None:  # CUDA ignores the rest, too
                break
            visible.append(card)
        return tuple(visible)


def find_driver() -> Driver | None:
    """Return the driver; None if there is none, or it does not answer."""
    try:
        pynvml.nvmlInit()
        try:
            cuda = pynvml.nvmlSystemGetCudaDriverVersion()
            cards = tuple(map(_card, range(pynvml.nvmlDeviceGetCount())))
            version = pynvml.nvmlSystemGetDriverVersion()
            return Driver(version, (cuda // 1000, cuda % 1000 // 10), cards, _named_slices(cards))
        finally:
            pynvml.nvmlShutdown()
    except pynvml.NVMLError:
        return None


def _card(index: int) -> Card:
    handle = pynvml.nvmlDeviceGetHandleByIndex(index)
    free = _free_bytes(handle)
    with suppress(pynvml.NVMLError):  # most GPUs cannot be divided
        if pynvml.nvmlDeviceGetMigMode(handle)[0] == pynvml.NVML_DEVICE_MIG_ENABLE:
            free = _free_in_first_slice(handle)
    major, minor = pynvml.nvmlDeviceGetCudaComputeCapability(handle)
    has_nvlink = _active_links(handle) > BRIDGE_LINKS
    return Card(pynvml.nvmlDeviceGetName(handle), pynvml.nvmlDeviceGetUUID(handle), (major, minor), free, has_nvlink)


def _active_links(handle: Any) -> int:
    active = 0
    for link in range(pynvml.NVML_NVLINK_MAX_LINKS):
        with suppress(pynvml.NVMLError):  # the GPU has no such link
            active += pynvml.nvmlDeviceGetNvLinkState(handle, link) == pynvml.NVML_FEATURE_ENABLED
    return active


def _free_bytes(handle: Any) -> int | None:
    try:
        return int(pynvml.nvmlDeviceGetMemoryInfo(handle).free)
    except pynvml.NVMLError:
        return None


def _free_in_first_slice(handle: Any) -> int | None:
    """Return the free bytes of the first usable MIG slice, where a process computes unless it names a slice."""
    for index in range(pynvml.nvmlDeviceGetMaxMigDeviceCount(handle)):
        with suppress(pynvml.NVMLError):  # there is no slice at this index, or it is another container's
            return _free_bytes(pynvml.nvmlDeviceGetMigDeviceHandleByIndex(handle, index))
    return None


def _named_slices(cards: tuple[Card, ...]) -> tuple[Card, ...]:
    """Look up the MIG slices that CUDA_VISIBLE_DEVICES names, since the driver lists only whole GPUs."""
    slices = []
    for word in map(str.strip, os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")):
        if word.startswith(SLICE_PREFIX) and cards:
            with suppress(pynvml.NVMLError):  # CUDA does not find it either
                slices.append(_slice(word, cards))
    return tuple(slices)


def _slice(word: str, cards: tuple[Card, ...]) -> Card:
    handle = pynvml.nvmlDeviceGetHandleByUUID(word)
    capability = max(card.capability for card in cards)
    with suppress(pynvml.NVMLError):  # only the whole GPU tells its capability
        whole = pynvml.nvmlDeviceGetDeviceHandleFromMigDeviceHandle(handle)
        major, minor = pynvml.nvmlDeviceGetCudaComputeCapability(whole)
        capability = (major, minor)
    return Card(pynvml.nvmlDeviceGetName(handle), word, capability, _free_bytes(handle))


def fitting_build(driver: Driver) -> str:
    """Return the build of torch for this driver and all its GPUs; empty if there is none. As scripts/_venv.sh."""
    version = int(driver.version.partition(".")[0])
    oldest, newest = (pick((card.capability for card in driver.cards), default=(0, 0)) for pick in (min, max))
    if version >= 580 and oldest >= (7, 5):
        return "cu130"
    if version >= 525 and oldest >= (5, 0) and newest < (10, 0):
        return "cu126"
    return "cu128" if version >= 570 and oldest >= (7, 5) else ""
