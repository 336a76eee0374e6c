"""The addresses that a host's tickets get, and what it says when its port cannot be used."""

from __future__ import annotations

import socket
import sys
from unittest import mock

import pytest

from actors.discovery import port_mapping
from actors.interface.config import MeshConfig
from orchestrator.config.run_config import ConfigError
from orchestrator.hosting.port import opened_port
from orchestrator.hosting.training import Training
from tests.ports import free_ports

MAPPED = MeshConfig(listen="127.0.0.1", map_port=True)


@pytest.fixture
def training(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return Training("club", "Olga", port=free_ports(1)[0])


@pytest.fixture
def router(monkeypatch):
    router = mock.Mock(**{"externalipaddress.return_value": "203.0.113.7"})
    monkeypatch.setitem(sys.modules, "miniupnpc", mock.Mock(**{"UPnP.return_value": router}))
    monkeypatch.setattr(port_mapping, "MAPPERS", {"UPnP": port_mapping.map_by_upnp})
    monkeypatch.setattr(port_mapping, "_ask_router", mock.Mock(side_effect=OSError("no answer")))
    return router


def test_tickets_name_the_port_that_the_router_forwards(training, router):
    with opened_port(training, MAPPED, pytest.fail) as contacts:
        assert contacts == (f"203.0.113.7:{training.port}",) and not router.deleteportmapping.called
    router.deleteportmapping.assert_called_once_with(training.port, "TCP")


def test_a_host_goes_on_when_the_router_refuses(training, router):
    router.addportmapping.side_effect, lines = Exception("not allowed"), []
    with opened_port(training, MAPPED, lines.append) as contacts:
        assert contacts == (f"127.0.0.1:{training.port}",)
    assert len(lines) == 1 and "Forward it in its settings" in lines[0]


def test_a_taken_port_gets_one_sentence(training):
    with (
        socket.create_server(("127.0.0.1", training.port)),
        pytest.raises(ConfigError, match=r"already in use.*another one with --port"),
        opened_port(training, MeshConfig(listen="127.0.0.1"), pytest.fail),
    ):
        pass
