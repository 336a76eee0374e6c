"""The addresses that a host's tickets get, and what it says when its port cannot be used."""

from __future__ import annotations

import socket
import sys
from dataclasses import replace
from unittest import mock

import pytest

from actors.interface.config import MeshConfig
from actors.nat import port_mapping
from orchestrator.club.folder.host_record import Training
from orchestrator.club.network.port import SILENT_S, SilentPort, opened_port, with_port
from orchestrator.config.run_config import ConfigError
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


@pytest.mark.parametrize("refusal", [None, Exception("not allowed")])
def test_a_router_behind_a_carriers_nat_is_noticed(training, router, refusal):
    router.externalipaddress.return_value, router.addportmapping.side_effect, lines = "100.72.3.4", refusal, []
    with opened_port(training, MAPPED, lines.append):
        assert len(lines) == 1 and "carrier's NAT" in lines[0] and "--relay" in lines[0]


def test_a_host_whom_nobody_reaches_hears_of_the_relay(training):
    port, moments = SilentPort(training), [(0, 0), (0, 0), (2, 0), (2, 0), (1, 1), (2, 0)]
    said = [port.advice(n * SILENT_S, awaited=awaited, present=here) for n, (awaited, here) in enumerate(moments)]
    assert [n for n, text in enumerate(said) if "--relay" in text] == [3]


def test_tickets_name_the_relay_until_the_host_names_an_address(training):
    relay, lines = f"127.0.0.1:{free_ports(1)[0]}", []
    training = with_port(with_port(training, MeshConfig(), 0, "", relay), MeshConfig(), 0, "")
    with opened_port(training, MeshConfig(), lines.append) as contacts:
        assert contacts == (relay,) and f"\ntessera relay {training.identity().peer_id} --port" in lines[0]
    assert not with_port(training, MeshConfig(), 0, "127.0.0.1").is_relayed


def test_a_host_that_advertises_no_address_needs_a_relay(training):
    hidden = MeshConfig(advertise="none")
    with pytest.raises(ConfigError, match="Leave it out, or add --relay"):
        with_port(training, hidden, 0, "")
    relayed = with_port(training, hidden, 0, "", "127.0.0.1:1")
    for later in (with_port(relayed, hidden, 0, ""), with_port(training, replace(hidden, relay="127.0.0.1:1"), 0, "")):
        assert (later.address, later.is_relayed) == ("127.0.0.1:1", True)


def test_a_host_without_the_package_for_upnp_hears_its_name(training, router, monkeypatch):
    monkeypatch.setitem(sys.modules, "miniupnpc", None)
    with opened_port(training, MAPPED, (lines := []).append):
        assert "miniupnpc" in lines[0]


@pytest.mark.parametrize(("is_relayed", "advice"), [(False, "tickets name this port"), (True, "one with --port")])
def test_tickets_bind_a_host_to_its_port_only_without_a_relay(training, monkeypatch, is_relayed, advice):
    monkeypatch.setattr(Training, "invited", lambda self: ["Ada"])
    training = replace(training, address="127.0.0.1", is_relayed=is_relayed)
    with (
        socket.create_server(("127.0.0.1", training.port)),
        pytest.raises(ConfigError, match=advice),
        opened_port(training, MeshConfig(), pytest.fail),
    ):
        pass
