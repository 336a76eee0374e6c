"""Stores a run's decisions at Ray's head, so that only one side of a network partition can decide a slot.

The head keeps the first decision that is stored for a slot. Every later caller of `store_decision` gets that one back
instead of its own. `tie_break.py` has the protocol's part.

For example, the head has slots 13 to 20. A caller with slot 19 gets the stored decisions 19 and 20. A caller with slot
5 can store its own, since that slot was deleted, but gets 17 to 20, and so learns that it is behind.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Protocol

from actors.participant.packed_decisions import packed, unpacked
from actors.steps.consensus.proof import ProvenDecision

log = logging.getLogger("tessera.participant")
TRUSTED = 4
"""How many of the newest decisions `store_decision` returns, so that a side that is behind gets their records too."""
KEPT = 2 * TRUSTED
"""How many decisions the head keeps. That is well above `TRUSTED`, so that a late write to a deleted slot is not among
the trusted ones, even if a listing misses some keys."""
RETRY_S = 0.5


class HeadStore(Protocol):
    """Values by number, which all participants of one launch share. Each method may raise ConnectionError."""

    async def add(self, number: int, value: bytes) -> None:
        """Store a value, unless that number has one."""

    async def numbers(self) -> list[int]:
        """Return the numbers that have a value."""

    async def get(self, number: int) -> bytes | None:
        """Return a value; None if it has been deleted."""

    async def delete(self, number: int) -> None:
        """Delete a value."""


async def store_decision(store: HeadStore, proven: ProvenDecision) -> tuple[ProvenDecision, ...]:
    """Store a decision unless its slot has one, and return the head's newest ones from that slot on, in order.

    A side that is far behind finds its slot free, since old decisions are deleted. So only the `TRUSTED` newest count.
    This tries for as long as the head does not answer: the participant's lease ends meanwhile, and then its process.
    """
    value = packed(proven, details=True)
    has_warned = False
    while True:
        try:
            await store.add(proven.decision.slot, value)
            slots = sorted(await store.numbers())
            wanted = [slot for slot in slots[-TRUSTED:] if slot >= proven.decision.slot]
            values = await asyncio.gather(*map(store.get, wanted))
            await asyncio.gather(*map(store.delete, slots[:-KEPT]))
        except ConnectionError as error:
            if not has_warned:
                log.warning("Ray's head has not stored decision %d yet: %s", proven.decision.slot, error)
            has_warned = True
            await asyncio.sleep(RETRY_S)
            continue
        # If the run has moved on so far that the newest listed decision is deleted already, list the slots again.
        if values[-1] is not None:
            return tuple(proven if stored == value else unpacked(stored) for stored in values if stored is not None)
