"""A relay enlarges the window of a connection that carries tensors, however large its reads are."""

from __future__ import annotations

import asyncio
import socket
from unittest import mock

import pytest

from actors.nat.relay import forwarding


@pytest.mark.parametrize(("nbytes", "openings"), [(2_000, 0), (40_000, 1), (90_000, 1)])
def test_a_large_read_opens_the_window(nbytes, openings):
    budget = mock.Mock(chunk_bytes=1 << 20, **{"spend.return_value": 0.0, "is_spent.return_value": False})
    sender, source = socket.socketpair()
    target, receiver = socket.socketpair()
    with sender, source, target, receiver, mock.patch.object(forwarding, "open_window") as open_window:
        for end in (sender, target):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        sender.sendall(bytes(nbytes))
        sender.shutdown(socket.SHUT_WR)
        source.setblocking(False)
        target.setblocking(False)
        asyncio.run(forwarding.splice(source, target, budget, "caller"))
    assert open_window.call_count == openings
