"""What NVIDIA's driver says about this machine, also under WSL and whatever torch can use. Does not import torch."""

from __future__ import annotations

import os
from dataclasses import dataclass

import pynvml


@dataclass(frozen=True)
class Card:
    """One GPU."""

    name: str
    uuid: str
    capability: tuple[int, int]
    free_bytes: int | None
    """The free memory; None for a card that shares the machine's memory."""


@dataclass(frozen=True)
class Driver:
    """The driver and all its cards."""

    version: str
    cuda: tuple[int, int]
    """The newest version of CUDA that it runs."""
    cards: tuple[Card, ...]

    def visible_cards(self) -> tuple[Card, ...]:
        """Return the cards that CUDA_VISIBLE_DEVICES leaves to this process; the driver itself ignores it."""
        if (listed := os.environ.get("CUDA_VISIBLE_DEVICES")) is None:
            return self.cards
        cards = list(self.cards)
        if os.environ.get("CUDA_DEVICE_ORDER") != "PCI_BUS_ID":  # CUDA numbers the fastest first, by its own guess
            cards.sort(key=lambda card: card.capability, reverse=True)
        by_number = {str(number): card for number, card in enumerate(cards)}
        visible = []
        for word in map(str.strip, listed.split(",")):
            card = by_number.get(word) or next((one for one in cards if word and one.uuid.startswith(word)), None)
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
            return Driver(pynvml.nvmlSystemGetDriverVersion(), (cuda // 1000, cuda % 1000 // 10), cards)
        finally:
            pynvml.nvmlShutdown()
    except pynvml.NVMLError:
        return None


def _card(index: int) -> Card:
    handle = pynvml.nvmlDeviceGetHandleByIndex(index)
    try:
        free = pynvml.nvmlDeviceGetMemoryInfo(handle).free
    except pynvml.NVMLError:
        free = None
    major, minor = pynvml.nvmlDeviceGetCudaComputeCapability(handle)
    return Card(pynvml.nvmlDeviceGetName(handle), pynvml.nvmlDeviceGetUUID(handle), (major, minor), free)


def fitting_build(driver: Driver) -> str:
    """Return the build of torch for this driver and all its cards; empty if there is none. As scripts/_venv.sh."""
    version = int(driver.version.partition(".")[0])
    oldest, newest = (pick((card.capability for card in driver.cards), default=(0, 0)) for pick in (min, max))
    if version >= 580 and oldest >= (7, 5):
        return "cu130"
    if version >= 525 and oldest >= (5, 0) and newest < (10, 0):
        return "cu126"
    return "cu128" if version >= 570 and oldest >= (7, 5) else ""
