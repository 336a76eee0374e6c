"""Handshakes that strangers begin and do not end leave nothing in memory."""

from __future__ import annotations

import asyncio
import gc
from pathlib import Path

import pytest

from actors.transport.connections import acceptor
from actors.transport.connections.address import split_address
from actors.transport.connections.connection import Connection
from actors.transport.security.identity import Owner
from benchmarks.hostile.connects import client_hello
from tests.actors.transport.helpers import start
from tests.actors.transport.virtual import passes, virtually


@pytest.mark.slow
def test_handshakes_that_lose_their_place_are_freed_without_the_garbage_collector(tmp_path: Path) -> None:
    async def run() -> None:
        ann = await start(Owner.create(tmp_path / "owner"), tmp_path, "ann")
        gc.collect()
        gc.disable()
        try:
            opened = []
            for _ in range(acceptor.MAX_HANDSHAKES + 30):
                opened.append(await asyncio.open_connection(*split_address(ann.peer.address)))
                opened[-1][1].write(client_hello())
            await ann.events.until(lambda: ann.transport.refused.get("too-many-handshakes", 0) >= 30, "30 refusals")
            await passes(0.1)
            left = sum(type(one) is Connection for one in gc.get_objects())  # not their proxies
            assert left <= acceptor.MAX_HANDSHAKES
        finally:
            gc.enable()
        for _, writer in opened:
            writer.transport.abort()
        await ann.transport.close()

    virtually(run)
