"""The tensors that other ranks may pull from this one.

A rank *offers* a tensor by putting it here under a key. The server threads of `RankLinks` look the key up when a peer
asks for it, and send straight from the tensor's memory.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from sharding.accelerators import accelerator

Key = tuple[int | str, ...]


@dataclass(eq=False)
class Offer:
    """A flat tensor that does not change while it is offered."""

    values: Tensor
    wait: Callable[[], None]
    """Returns when the device has computed the values."""
    about: object = None
    """Plain values that a peer can ask for."""
    sent: int = 0
    """How many elements peers have got, summed over all of them."""


class Offers:
    """This rank's offers by key. Any thread may call the methods.

    Nothing waits for a transfer, so a frozen peer delays nobody here. Instead, a transfer counts only if its offer is
    still the same at its end.
    """

    def __init__(self) -> None:
        self._offers: dict[Key, Offer] = {}
        self._changed = threading.Condition()

    def put(self, key: Key, values: Tensor, about: object = None) -> Offer:
        """Offer a contiguous tensor, in the place of any earlier one. Withdraw or replace it before it changes."""
        offer = Offer(values.view(-1), accelerator(values.device).record_event(values.device), about)
        with self._changed:
            self._offers[key] = offer
            self._changed.notify_all()
        return offer

    def withdraw(self, key: Key) -> None:
        """End an offer, if there is one."""
        with self._changed:
            self._offers.pop(key, None)

    def get(self, key: Key, patience_s: float = 0.0) -> Offer | None:
        """Return an offer; None if there is none within this time."""
        with self._changed:
            return self._changed.wait_for(lambda: self._offers.get(key), patience_s)
