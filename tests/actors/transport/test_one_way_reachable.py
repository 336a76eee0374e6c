"""Links to participants that others cannot dial, because a router is in between."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from actors.transport.links import redial
from actors.transport.security.identity import Owner
from tests.actors.transport.helpers import Node, chat, close, introduce, start


async def pair_of(folder: Path) -> tuple[Node, Node]:
    """Return two participants without members, the smaller id first."""
    owner = Owner.load_or_create(folder / "owner")
    nodes = sorted([await start(owner, folder, name) for name in ("ann", "bob")], key=lambda node: node.peer.peer_id)
    return nodes[0], nodes[1]


@pytest.mark.parametrize("hidden", [0, 1], ids=["the smaller id", "the larger id"])
def test_a_participant_that_nobody_can_dial_connects_to_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hidden: int
) -> None:
    monkeypatch.setattr(redial, "OTHER_DIALS_S", 0.05)

    async def run() -> None:
        nodes = await pair_of(tmp_path)
        with socket.socket() as closed:  # bound, but nobody listens there
            closed.bind(("127.0.0.1", 0))
            unreachable = replace(nodes[hidden].peer, address=f"127.0.0.1:{closed.getsockname()[1]}")
            known = [unreachable if place == hidden else node.peer for place, node in enumerate(nodes)]
            for node in nodes:
                node.transport.set_members({peer.peer_id: peer for peer in known})
            for node in nodes:
                await node.events.until(lambda node=node: bool(node.events.ups), "being up")
            await chat(*nodes, "hello")
        await close(*nodes)

    asyncio.run(run())


@pytest.mark.slow
def test_two_participants_that_dial_at_the_same_time_agree_on_a_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redial, "OTHER_DIALS_S", 0.0)

    async def run() -> None:
        for number in range(15):
            nodes = await pair_of(tmp_path / str(number))
            introduce(*nodes)
            for node in nodes:
                await node.events.until(lambda node=node: bool(node.events.ups), "being up")
            await chat(*nodes, "hello")
            assert [len(node.events.ups) - len(node.events.downs) for node in nodes] == [1, 1]
            await close(*nodes)

    asyncio.run(run())
