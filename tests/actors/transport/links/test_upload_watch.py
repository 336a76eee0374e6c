"""Uploads are measured by what waits in the kernel, whose buffers hide a thin uplink from the sender."""

import asyncio
import contextlib
import socket
import sys

import numpy as np
import pytest

from actors.transport.connections.sockets import SendState, send_state
from actors.transport.links import lane
from actors.transport.links.busy_time import LineTime
from actors.transport.links.upload_watch import SAMPLE_S, UploadWatch
from tests.actors.transport.helpers import TIMEOUT_S, BackgroundBulk, Bulk, close, pair, soon
from tests.actors.transport.links.test_uplink_scheduler import FakeClock

RATE = 625_000
SIZE = 500_000


@pytest.mark.parametrize(
    ("is_receiver_full", "is_queued", "measured"), [(False, False, RATE), (True, False, 0), (True, True, RATE)]
)
def test_buffered_bytes_give_a_rate_unless_only_the_receiver_holds_them_up(is_receiver_full, is_queued, measured):
    clock = FakeClock()
    began = clock.now
    line = LineTime()

    def read():
        sent = min(SIZE, round((clock.now - began) * RATE))
        return SendState(SIZE - sent, sent, sent if is_receiver_full else 0)

    watch = UploadWatch(
        clock,
        read,
        lambda: is_queued and read().unsent_bytes > 0,
        lambda *interval: line.add_transfer("ann", *interval),
    )
    watch.start()
    watch.start()
    clock.turn(60)
    assert line.bytes_per_s() == pytest.approx(measured, rel=0.001)
    assert line.seconds == pytest.approx(SIZE / RATE if measured else 0, abs=1.5 * SAMPLE_S)
    assert not clock.set


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have no tcp_info")
def test_the_kernel_accounts_for_each_written_byte():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        sender.setblocking(False)
        written = 0
        with contextlib.suppress(BlockingIOError):
            while True:
                written += sender.send(bytes(1 << 16))
        state = send_state(sender)
    assert state.unsent_bytes > 0
    assert state.unsent_bytes + state.sent_bytes == written
    assert send_state(sender) is None


def test_a_link_counts_a_message_that_its_socket_has_taken_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(lane, "send_state", lambda sock: SendState(1000, 0, 0))

    async def run():
        a, b = await pair(tmp_path)
        counted = asyncio.Event()
        a.transport.transfers.uploads.watch = lambda began, ended: counted.set()
        await a.transport.send(b.peer.peer_id, Bulk(0), [np.zeros(1000, np.uint8)], deadline=soon())
        await asyncio.wait_for(counted.wait(), TIMEOUT_S)
        await a.transport.send(b.peer.peer_id, BackgroundBulk(0), [np.zeros(1000, np.uint8)], deadline=soon())
        await b.events.message_count(2)
        assert a.transport._links[b.peer.peer_id].lanes[lane.Lane.BULK]._watch._timer is None, "states do not count"
        await close(a, b)

    asyncio.run(run())
