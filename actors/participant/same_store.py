"""Checks before the first step that all sites of a run see the same store. Otherwise no checkpoint could complete.

Each founder (a participant with which the run begins) writes an empty file, its *mark*, and looks for those of the
others.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from actors.interface.spec import ParticipantSpec
from actors.steps.shared.step_state import StepContext
from checkpoint.format.errors import StoreError
from checkpoint.storage.store import Store

LOOK_S = 0.02


def needs_same_store(spec: ParticipantSpec) -> bool:
    """Whether several sites begin the run, and this one saves to a store that all are to share."""
    return bool(spec.founders and spec.checkpoint.url) and not spec.checkpoint.keepers


def _mark(spec: ParticipantSpec, peer_id: str) -> str:
    return f"runs/{spec.run_id}.{peer_id[:16]}.site"


async def leave_mark(spec: ParticipantSpec, peer_id: str) -> None:
    """Write a file for the other founders to find. Raises StoreError."""
    await asyncio.to_thread(lambda: Store.open(spec.checkpoint.url).create(_mark(spec, peer_id), b""))


async def check_marks(spec: ParticipantSpec, context: StepContext, refuse: Callable[[str], None]) -> None:
    """Call `refuse` if a founder's mark is missing. A founder writes its mark before it says that it has a store."""
    unseen = {peer for peer, _ in spec.founders} - {context.me.peer_id}
    while unseen and context.step <= spec.checkpoint.first_commit and not context.failed:
        await asyncio.sleep(LOOK_S)
        for peer in sorted(unseen & context.peers.stores.keys()):
            unseen.remove(peer)
            if context.peers.stores.get(peer) and not await _is_there(spec, peer):
                refuse(
                    f"{spec.name} and {context.name(peer)} do not see the same checkpoint.url, so the model would be "
                    "lost: name a bucket that all sites share, or use `tessera host`, which needs none"
                )
                return


async def _is_there(spec: ParticipantSpec, peer_id: str) -> bool:
    """Whether a founder's mark is in the store. A failing store proves nothing, and counts as True."""
    with contextlib.suppress(StoreError):
        return await asyncio.to_thread(lambda: Store.open(spec.checkpoint.url).exists(_mark(spec, peer_id)))
    return True
