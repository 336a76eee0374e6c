"""When a participant believes that it has another address."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest import mock

import pytest

from actors.transport.gossip.access_link import OutsideHost
from tests.actors.transport.gossip.gossiping import in_loop, talkers
from tests.actors.transport.virtual import ready_tasks_have_run

HOSTS = {"1": "203.0.113.1", "2": "203.0.113.2", "3": "203.0.113.3", "6": "2001:db8::6"}


@pytest.mark.parametrize(
    ("observations", "moves"),
    [
        pytest.param("a1 a2", "2", id="the only observer"),
        pytest.param("a1 b1 a2 a2", "", id="one of two"),
        pytest.param("a1 b1 a2 b3", "", id="two that disagree"),
        pytest.param("a1 b1 c1 a2 b2 c2 a3 c3", "23", id="two that agree"),
        pytest.param("a1 b1 c1 a2 b2 a1", "2", id="old observations do not lead back"),
        pytest.param("a1 b3 a2", "", id="the only observer, but not the only member"),
        pytest.param("a1 x1 a2", "2", id="the other one has left"),
        pytest.param("a2 b2", "", id="never seen at the advertised host"),
        pytest.param("a1 a6", "", id="another IP version"),
    ],
)
def test_who_is_believed(observations: str, moves: str) -> None:
    moved: list[str] = []
    outside = OutsideHost(HOSTS["1"], lambda: set(observations) & set("abc"), moved.append)
    for peer, host in observations.split():
        outside.observed(peer, HOSTS[host])
    assert moved == [HOSTS[host] for host in moves]


@pytest.mark.parametrize("host", ["::1", "::", "ff02::1", "2001:db8::1%" + "x" * 300, "example.org"])
def test_a_host_that_others_cannot_reach_is_refused(host: str) -> None:
    outside = OutsideHost(HOSTS["6"], list, pytest.fail)
    outside.observed("a", HOSTS["6"])
    with pytest.raises(ValueError):
        outside.observed("a", host)


@in_loop
async def test_each_new_connection_shows_the_host(folder: Path) -> None:
    async with talkers(folder, "a", "b") as (a, b):
        a.links.outside = OutsideHost("127.0.0.9", list, lambda host: a.send(b, host.encode()))
        a.links.outside.observed(b.peer, "127.0.0.9")
        a.send(b, b"hello")
        await b.hears(b"127.0.0.1")


@in_loop
async def test_after_a_link_has_moved_only_silent_connections_are_made_again(folder: Path) -> None:
    async with talkers(folder, "a", "b") as (a, b):
        outside = a.links.outside = mock.Mock()
        for silence_s, connections in ((0, 1), (0, 1), (10, 2)):
            await asyncio.sleep(silence_s)
            a.links.drop_silent(b.peer)
            await ready_tasks_have_run()
            for one, other in ((a, b), (b, a)):
                other.heard.gossip.clear()
                one.send(other, b"hello")
                await other.hears(b"hello")
            assert outside.observed.call_count == connections
        assert not a.heard.broken
