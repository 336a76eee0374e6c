"""A forwarded port is kept as the router has given it. The routers are objects of this process."""

from __future__ import annotations

import struct
import sys
from unittest import mock

import pytest

from actors.nat import port_mapping
from actors.nat.port_mapping import PortMapping, mapped_port


class Router:
    """Speaks PCP and NAT-PMP, and gives leases of a minute."""

    def __init__(self):
        self.taken, self.mapped = {7000}, 0

    def answer(self, request, answer_format):
        is_pcp = request[0] == 2
        lease_s, wanted = struct.unpack_from("!4xI34xH", request) if is_pcp else struct.unpack("!6xHI", request)[::-1]
        if not lease_s:
            self.mapped = 0
        elif not self.mapped:
            self.mapped = min(self.taken) + 1000 if wanted in self.taken else wanted
        if is_pcp:
            answer = struct.pack("!BBxBI16x18sH", 2, 129, 0, min(lease_s, 60), request[24:42], self.mapped)
        else:
            answer = struct.pack("!xBH4x2sHI", 130, 0, request[4:6], self.mapped, min(lease_s, 60))
        return struct.unpack(answer_format, answer)


@pytest.mark.parametrize("protocol", ["PCP", "NAT-PMP"])
def test_the_port_that_others_know_comes_back_after_a_restart_of_the_router(protocol, monkeypatch, caplog):
    router = Router()
    monkeypatch.setattr(port_mapping, "_ask_router", router.answer)
    monkeypatch.setattr(port_mapping, "_gateway", lambda: "")
    monkeypatch.setattr(port_mapping, "source_address", lambda host: "127.0.0.1")
    monkeypatch.setattr(port_mapping, "MAPPERS", {protocol: port_mapping.MAPPERS[protocol]})
    mapping = PortMapping(7000)
    assert (mapping.outside, mapping.renew_in_s) == (8000, 30)
    router.taken, router.mapped = set(), 0
    mapping.renew()
    assert (router.mapped, caplog.text) == (8000, "")
    router.taken, router.mapped = {8000}, 0
    mapping.renew()
    mapping.renew()
    assert caplog.text.count("has not renewed port 8000 (it offers port 9000 instead)") == 1
    router.taken = set()
    mapping.renew()
    assert router.mapped == 8000
    mapping.end()
    mapping.renew()
    assert router.mapped == 0


def test_a_router_with_only_permanent_leases_gives_a_port_that_is_closed_at_the_end(monkeypatch):
    leases = {}

    def add(outside, protocol, host, inside, description, remote, lease_s):
        if lease_s:
            raise Exception("OnlyPermanentLeasesSupported")
        leases[outside] = lease_s

    router = mock.Mock(addportmapping=add, deleteportmapping=lambda outside, protocol: leases.pop(outside))
    monkeypatch.setitem(sys.modules, "miniupnpc", mock.Mock(**{"UPnP.return_value": router}))
    monkeypatch.setattr(port_mapping, "MAPPERS", {"UPnP": port_mapping.map_by_upnp})
    with mapped_port(7000) as outside:
        assert (outside, leases) == (7000, {7000: 0})
    assert not leases
