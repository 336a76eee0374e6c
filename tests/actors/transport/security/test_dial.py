"""Blocking TLS connections, as commands make them."""

from __future__ import annotations

import gc
import socket
import struct
import warnings

import pytest

from actors.transport.security.identity import Owner
from orchestrator.club.network.asking import ask_all
from orchestrator.run.doctor.finding import Level
from orchestrator.run.doctor.greeting import Greeter
from orchestrator.run.doctor.path import measure_speed
from orchestrator.run.doctor.reachability import check_participant
from tests.actors.transport.helpers import invite

FAILS = {
    "ask": lambda greeter, address: ask_all(greeter, [address]) == (),
    "greet": lambda greeter, address: greeter.greet(address).level is Level.PROBLEM,
    "measure": lambda greeter, address: measure_speed(greeter, [address]) is None,
    "check": lambda _, address: next(check_participant(address)).level is Level.PROBLEM,
}


@pytest.mark.parametrize("call", FAILS)
def test_a_peer_that_resets_before_the_handshake_leaves_no_socket_open(tmp_path, monkeypatch, call):
    greeter = Greeter(invite(Owner.create(tmp_path / "owner"), tmp_path, "ann"), "run", "ann")
    connect = socket.socket.connect
    with socket.create_server(("127.0.0.1", 0)) as listener, warnings.catch_warnings(record=True) as caught:

        def connect_and_reset(client, address):
            connect(client, address)
            if address == listener.getsockname():
                with listener.accept()[0] as accepted:
                    accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

        monkeypatch.setattr(socket.socket, "connect", connect_and_reset)
        warnings.simplefilter("always", ResourceWarning)
        assert FAILS[call](greeter, f"127.0.0.1:{listener.getsockname()[1]}")
        gc.collect()
    assert [str(warning.message) for warning in caught] == []
