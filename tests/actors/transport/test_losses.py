"""Times until a link is lost, in virtual time with real sockets.

`QUICK` holds a peer lost after 2.5 s of silence, or when a broken link did not form again within 1.5 s.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import numpy as np
import pytest

from actors.transport.wire.schema import Lane
from tests.actors.transport.helpers import QUICK, Bulk, Note, chat, close, pair, soon
from tests.actors.transport.virtual import VirtualLoop, now, passes, virtually


def test_a_silent_peer_is_lost_after_silence_s(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        await chat(a, b, "before")
        began = now()
        b.transport.block({a.peer.peer_id})
        await a.events.until(lambda: bool(a.events.downs), "the loss")
        assert QUICK.silence_s * 0.95 < now() - began < QUICK.silence_s + 3 * QUICK.ping_s
        assert "silent for" in a.events.downs[0][1]
        await close(a, b)

    virtually(run)


@pytest.mark.parametrize("forgets", [0, 1], ids=["the smaller id", "the larger id"])
def test_connections_that_a_router_has_forgotten_are_replaced_before_the_peer_is_lost(
    tmp_path: Path, forgets: int
) -> None:
    async def run() -> None:
        nodes = await pair(tmp_path)
        await chat(*nodes, "before")
        began = now()
        for connection in nodes[forgets].transport._connections:
            connection.block(outgoing=True, incoming=True)
        await chat(*nodes, "after")
        assert now() - began < QUICK.silence_s / 2
        assert [node.events.downs for node in nodes] == [[], []]
        notes = [message.text for _, message, _ in nodes[1].events.messages if isinstance(message, Note)]
        assert notes == ["before", "after"], "none is lost or repeated"
        await close(*nodes)

    virtually(run)


@pytest.mark.slow
def test_losses_are_still_reported_after_a_handler_failed(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        handler, errors = a.events.on_peer_down, iter([RuntimeError("bug")])

        def fail_once(peer_id: str, reason: str) -> None:
            handler(peer_id, reason)
            for error in errors:
                raise error

        a.events.on_peer_down = fail_once  # type: ignore[method-assign]
        for number in (1, 2):
            await a.events.until(lambda wanted=number: len(a.events.ups) == wanted, "the link")  # type: ignore[misc]
            b.transport.block({a.peer.peer_id})
            await a.events.until(lambda wanted=number: len(a.events.downs) == wanted, "the loss")  # type: ignore[misc]
            b.transport.block(set())
        assert a.transport.refused == {"handler-failed": 1}
        await close(a, b)

    virtually(run)


def test_a_link_that_does_not_form_again_is_lost_after_redial_s(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        await chat(a, b, "before")
        began = now()
        b.transport._blocked = frozenset({a.peer.peer_id})
        for connection in list(b.transport._connections):
            connection.abort("cut by the test")
        await b.events.until(lambda: bool(b.events.downs), "the loss")
        assert QUICK.redial_s * 0.95 < now() - began < QUICK.redial_s + 3 * QUICK.ping_s
        assert "did not form again" in b.events.downs[0][1]
        await close(a, b)

    virtually(run)


@pytest.mark.parametrize("seconds", [1.5 * QUICK.silence_s, 20 * QUICK.silence_s])
def test_a_stall_of_this_process_loses_no_peer(tmp_path: Path, seconds: float) -> None:
    """Blocks the thread, like a long computation."""

    async def run() -> None:
        a, b = await pair(tmp_path)
        await chat(a, b, "before")
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        for _ in range(3):
            loop.stall(seconds)
            await passes(QUICK.ping_s)
        await chat(a, b, "after")
        assert a.events.downs == b.events.downs == []
        await close(a, b)

    virtually(run)


def test_a_break_of_the_control_lane_replaces_the_idle_bulk_lane_too(tmp_path: Path) -> None:
    """After a change of address, a ping gets a reset. A connection without packets would look intact."""

    async def run() -> None:
        a, b = await pair(tmp_path)
        lanes = a.transport._links[b.peer.peer_id].lanes
        lanes[Lane.BULK].connection.block(outgoing=True, incoming=True)
        lanes[Lane.CONTROL].connection.abort("reset")
        await b.transport.send(a.peer.peer_id, Bulk(1), [np.zeros(9, np.uint8)], deadline=soon())
        await a.events.message_count(1)
        assert not a.events.downs and not b.events.downs
        await close(a, b)

    virtually(run)
