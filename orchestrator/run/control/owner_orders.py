"""Gives the voters an order that the owner has signed, and waits for their decision."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from actors.interface.status import MeshStatus
from orchestrator.run.control.run_connection import RunConnection

CONFIRM_S = 120.0
LOOK_S = 1.0


def give_order(
    connection: RunConnection, send: Callable[[Any], object], is_decided: Callable[[MeshStatus], bool]
) -> bool:
    """Call `send` with a participant's actor until the status shows the decision. Return False at the deadline."""
    deadline = time.monotonic() + CONFIRM_S
    while not is_decided(status := connection.status()):
        if time.monotonic() > deadline:
            return False
        if actor := connection.actors().get(status.observer):  # each time, since a voter that restarts forgets it
            send(actor)
        time.sleep(LOOK_S)
    return True
