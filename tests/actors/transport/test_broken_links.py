"""Links whose connections break, and peers that are lost or restart."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from actors.transport.security.identity import Owner
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Peer
from tests.actors.transport.helpers import (
    QUICK,
    Bulk,
    Node,
    Note,
    chat,
    close,
    connected,
    pair,
    soon,
    start,
)
from tests.actors.transport.virtual import virtually


def test_broken_connections_lose_and_repeat_no_message(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        count = 30
        for number in range(count):
            await a.transport.send(b.peer.peer_id, Bulk(number), [np.full(1 << 20, number, np.uint8)], deadline=soon())
            await a.transport.send(b.peer.peer_id, Note(str(number)), deadline=soon())
            if number % 10 == 5:
                for connection in list(a.transport._connections)[: 1 + number // 10]:
                    connection.abort("cut by the test")
        await b.events.message_count(2 * count)
        bulk = [(message, tensors[0]) for _, message, tensors in b.events.messages if isinstance(message, Bulk)]
        assert [message.number for message, _ in bulk] == list(range(count))
        assert all((tensor == message.number).all() for message, tensor in bulk)
        notes = [message.text for _, message, _ in b.events.messages if isinstance(message, Note)]
        assert notes == [str(number) for number in range(count)]
        assert a.events.downs == b.events.downs == []
        assert len(a.events.ups) == len(b.events.ups) == 1
        await close(a, b)

    virtually(run)


def test_a_restarted_peer_is_reported_lost_and_up_again(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        owner = Owner.load(tmp_path / "owner")
        await a.transport.close()
        await b.events.until(lambda: bool(b.events.downs), "the loss")
        assert "it closed its links" in b.events.downs[0][1]
        again = await start(owner, tmp_path, a.peer.name)
        await connected(again, b)
        await b.events.until(lambda: len(b.events.ups) == 2, "being back")
        await chat(again, b, "again")
        await close(again, b)

    virtually(run)


CHILD = """
import asyncio, sys
from pathlib import Path
from actors.transport.security.identity import Owner
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Peer
from tests.actors.transport.helpers import start

async def main():
    folder, name, peer_id, peer_name, address = sys.argv[1:]
    node = await start(Owner.load(Path(folder) / "owner"), Path(folder), name)
    print(node.peer.peer_id, node.peer.address, flush=True)
    node.transport.set_members({peer_id: Peer(peer_id, peer_name, address), node.peer.peer_id: node.peer})
    await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sent", "words"), [(signal.SIGKILL, "did not form again within"), (signal.SIGSTOP, "silent for")]
)
def test_a_killed_or_stopped_peer_is_reported_lost(tmp_path: Path, sent: signal.Signals, words: str) -> None:
    """Uses a separate process, and so real time. test_losses.py checks the timeouts in virtual time."""

    async def run(child: subprocess.Popen[str], a: Node) -> None:
        assert child.stdout is not None
        peer_id, address = (await asyncio.to_thread(child.stdout.readline)).split()
        a.transport.set_members({peer_id: Peer(peer_id, "bob", address)})
        await a.events.until(lambda: bool(a.events.ups), "being up")
        child.send_signal(sent)
        await a.events.until(lambda: bool(a.events.downs), "the loss")
        ((lost, reason),) = a.events.downs
        assert lost == peer_id
        assert reason.startswith("bob: ")
        if sent is signal.SIGKILL and a.peer.peer_id < peer_id:  # we dial, and are refused
            assert "its machine refuses further ones" in reason
        else:
            assert words in reason
        if sent is signal.SIGSTOP:
            child.send_signal(signal.SIGCONT)
            await a.events.until(lambda: len(a.events.ups) == 2, "being back")
        await close(a)

    async def whole() -> None:
        prompt = replace(QUICK, silence_s=1.2, redial_s=0.6)
        a = await start(Owner.create(tmp_path / "owner"), tmp_path, "ann", profile=prompt)
        arguments = [str(tmp_path), "bob", a.peer.peer_id, "ann", a.peer.address]
        with subprocess.Popen([sys.executable, "-c", CHILD, *arguments], stdout=subprocess.PIPE, text=True) as child:  # noqa: ASYNC220
            try:
                await run(child, a)
            finally:
                child.kill()

    asyncio.run(whole())


def test_a_refused_gossip_dial_ends_a_broken_link_at_once(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        a.transport.on_dial_refused(b.peer.peer_id, b.peer.address)
        await chat(a, b, "a link that works is not touched")
        await b.transport.close()
        await a.events.until(lambda: bool(a.events.downs), "the goodbye")
        a.transport.on_dial_refused(b.peer.peer_id, b.peer.address)
        a.transport.on_dial_refused("unknown", "127.0.0.1:1")
        assert len(a.events.downs) == 1
        await close(a)

    virtually(run)


def test_close_sends_queued_messages_first(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        await a.transport.send(b.peer.peer_id, Bulk(1), [np.ones(8 << 20, np.uint8)], deadline=soon())
        await a.transport.close()
        await b.events.until(lambda: bool(b.events.downs), "the loss")
        assert [message for _, message, _ in b.events.messages] == [Bulk(1)]
        await close(b)

    virtually(run)


def test_many_members_form_a_full_mesh(tmp_path: Path) -> None:
    async def run() -> None:
        owner = Owner.create(tmp_path / "owner")
        nodes = [await start(owner, tmp_path, f"n{index}") for index in range(5)]
        await connected(*nodes)
        for one in nodes:
            for other in nodes:
                if one is not other:
                    await one.transport.send(other.peer.peer_id, Note(one.peer.name), deadline=soon())
        for node in nodes:
            await node.events.message_count(4)
            assert len({peer_id for peer_id, _, _ in node.events.messages}) == 4
            assert all(link.up for link in node.transport.links())
        await close(*nodes)

    virtually(run)


@pytest.mark.parametrize("replacement_fails", [False, True])
def test_a_lane_that_is_replaced_while_the_link_forms_repeats_no_message(tmp_path: Path, replacement_fails) -> None:
    """A punched connection for one lane can be ready before the relay has brought the other lane's hello."""

    async def run() -> None:
        a, b = sorted(await pair(tmp_path), key=lambda one: one.peer.peer_id)
        link = a.transport._links[b.peer.peer_id]
        control = link.lanes[Lane.CONTROL]
        link._go_live = lambda: None
        control.connection.abort("cut by the test")
        await b.transport.send(a.peer.peer_id, Note("early"), deadline=soon())
        for _ in range(10_000):
            if all(one.connection for one in link.lanes.values()) and control.connection._early_frames:
                break
            await asyncio.sleep(0.001)
        assert control.connection._early_frames
        del link._go_live

        def hello(lane):
            del link.hello
            said = link.hello(lane)
            link._go_live()  # the other lane's hello arrives
            if replacement_fails:
                control.pending.abort("cut by the test")
            return said

        link.hello = hello
        assert await a.transport.dial(link, Lane.CONTROL) != replacement_fails
        await b.transport.send(a.peer.peer_id, Note("late"), deadline=soon())
        await a.events.message_count(2)
        assert [message.text for _, message, _ in a.events.messages] == ["early", "late"]
        assert a.events.downs == b.events.downs == []
        await close(a, b)

    virtually(run)


@pytest.mark.parametrize("lane", Lane)
@pytest.mark.parametrize("in_hello", [False, True])
def test_a_link_whose_sides_count_differently_begins_a_new_session(tmp_path: Path, lane, in_hello) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        miscounting = a.transport._links[b.peer.peer_id].lanes[lane]
        miscounting.received += 2
        if in_hello:
            miscounting.connection.abort("cut by the test")
        for one in (a, b):
            await one.events.until(lambda one=one: len(one.events.ups) == 2, "the new session")
        await chat(a, b, "counted from zero")
        assert len(a.events.downs) == len(b.events.downs) == b.transport.refused["bad-ack"] == 1
        await close(a, b)

    virtually(run)
