"""Connections through real proxies. Loopback stands for another machine here, unless a test says otherwise."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import socket
from dataclasses import replace

import pytest

from actors.nat.relay.forwarding import RelayBudget
from actors.nat.tunnel import speed
from actors.nat.tunnel.server import TunnelServer
from actors.transport.connections import proxy, sockets
from actors.transport.connections.proxy import ProxiedSocket, ProxyError, use_proxy, ways_to
from actors.transport.connections.sockets import connect, connect_blocking
from actors.transport.security.identity import Identity, Owner
from actors.transport.wire.schema import Lane
from orchestrator.cli.main import main
from orchestrator.club.network.relay_check import relay_finding
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.doctor.finding import Level
from orchestrator.run.doctor.machine import check_proxy
from orchestrator.run.doctor.reachability import check_participant
from tests.actors.transport import helpers
from tests.actors.transport.helpers import chat, close, start
from tests.ports import free_ports
from tests.proxies import running_proxy

SCHEMES = pytest.mark.parametrize("scheme", ["http", "socks5"])


@pytest.fixture(autouse=True)
def without_proxies(monkeypatch):
    monkeypatch.setattr(proxy, "_setting", "")
    monkeypatch.setattr(sockets, "_proxied", {})
    monkeypatch.setattr(sockets, "_warned", set())


@pytest.fixture
def far(monkeypatch):
    monkeypatch.setattr(proxy, "is_loopback", lambda host: False)


@pytest.fixture
def walled(monkeypatch, far):
    """A firewall drops all direct connections."""

    async def dropped(*arguments, **options):
        await asyncio.Event().wait()

    monkeypatch.setattr(sockets, "_connect_directly", dropped)
    monkeypatch.setattr(sockets, "WAY_HEAD_START_S", 0.01)


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.mark.parametrize(
    ("exempt", "host", "is_proxied"),
    [
        ("", "lab.example", True),
        ("", "127.0.0.1", False),
        ("", "localhost", False),
        ("", "::1", False),
        ("*", "lab.example", False),
        ("a.test, .example", "lab.example", False),
        ("*.example", "lab.example", False),
        ("b.example", "lab.example", True),
        ("lab.example:7000", "lab.example", False),
        ("lab.example:443", "lab.example", True),
        ("10.0.0.0/8", "10.1.2.3", False),
        ("10.0.0.0/8,<local>,a/b", "192.0.2.1", True),
    ],
)
def test_loopback_and_what_no_proxy_names_are_dialled_directly(monkeypatch, exempt, host, is_proxied):
    monkeypatch.setenv("no_proxy", exempt)
    use_proxy("socks5://gate.example")
    ways = ways_to(host, 7000)
    assert (bool(ways.proxies), ways.is_direct) == (is_proxied, not is_proxied)


def test_the_setting_chooses_among_the_variables_and_takes_their_password(monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", "web.example:3128")
    monkeypatch.setenv("all_proxy", "socks5h://ada:a%2Fb@gate.example")
    ways = ways_to("lab.example", 1)
    assert list(map(str, ways.proxies)) == ["http://web.example:3128", "socks5://gate.example:1080"] and ways.is_direct
    use_proxy("socks5://gate.example:1080")
    assert [one.password for one in ways_to("lab.example", 1).proxies] == ["a/b"]
    assert "a/b" not in repr(ways)
    use_proxy("none")
    assert not ways_to("lab.example", 1).proxies


@pytest.mark.parametrize("value", ["http://ada:secret@gate.example:1", "ftp://secret.example", "http://secret:port"])
def test_a_setting_with_a_password_or_a_fault_is_refused_without_being_repeated(value):
    with pytest.raises(ConfigError, match=r"mesh\.proxy") as caught:
        load(None, [f"mesh.proxy={value}"])
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("word", ["None", "NONE", "off", "Off", "false", "no", "direct", "0"])
def test_a_word_for_no_proxy_is_no_host(word, monkeypatch):
    monkeypatch.setenv("ALL_PROXY", word)
    assert ways_to("lab.example", 1) == proxy.Ways() and list(check_proxy()) == []
    monkeypatch.setenv("HTTPS_PROXY", "web.example:3128")
    use_proxy(load(None, [f"mesh.proxy={word}"]).mesh.proxy)
    assert ways_to("lab.example", 1) == proxy.Ways() and list(check_proxy()) == []


@pytest.mark.parametrize("word", ["on", "True", "auto", "socks5", "3128"])
def test_a_word_that_names_no_proxy_is_refused(word):
    with pytest.raises(ConfigError, match=r"mesh\.proxy is neither"):
        load(None, [f"mesh.proxy={word}"])


def test_the_doctor_calls_the_only_proxy_good_only_if_it_is_there(port):
    use_proxy(f"127.0.0.1:{port}")
    assert [one.level for one in check_proxy(connects=True)] == [Level.GOOD]
    use_proxy(f"127.0.0.1:{free_ports(1)[0]}")
    (finding,) = check_proxy(connects=True)
    assert finding.level is Level.WARNING and "cannot be reached" in finding.text


@pytest.mark.parametrize("command", [["host", "--dry-run"], ["join", "--sites", "127.0.0.1:1"]])
def test_host_and_join_warn_of_a_variable_that_they_ignore(command, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr("orchestrator.club.commands.join._declare_lab", lambda *_: 0)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("https_proxy", "https://ada:secret@127.0.0.1:3128")
    assert main(command) == 0
    said = capsys.readouterr().err
    assert said.count("warning: HTTPS_PROXY is neither http://HOST:PORT") == 1 and "secret" not in said
    assert main([*command, "mesh.proxy=none"]) == 0
    assert "HTTPS_PROXY" not in capsys.readouterr().err


def through_mock(url, answers):
    """Connect through a server that writes these pieces one by one; return its request, and what TLS would read."""

    async def serve(listener):
        loop = asyncio.get_running_loop()
        with (await loop.sock_accept(listener))[0] as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            request = await loop.sock_recv(sock, 4096)
            for piece in answers:
                await loop.sock_sendall(sock, piece)
                for _ in range(20):  # the client reads meanwhile
                    await asyncio.sleep(0)
        return request

    async def run(listener):
        serving = asyncio.create_task(serve(listener))
        with await proxy.Proxy.parse(url.format(listener.getsockname()[1])).connect("::1", 7000) as sock:
            return await serving, await asyncio.get_running_loop().sock_recv(sock, 100)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        return asyncio.run(run(listener))


@pytest.mark.parametrize(
    "answers",
    [
        [b"HTTP/1.0 200 Connection established\r\n", b"Proxy-agent: first\r\n", b"\r", b"\n", b"TLS"],
        [b"HTTP/1.1 200 OK\r\n\r\nTLS"],
        [b"HT", b"TP/1.1 200\nVia: old\n\nTLS"],
        [b"HTTP/1.1 100 Continue\r\n\r\n", b"HTTP/1.1 200 OK\r\nX: " + b"x" * 5000 + b"\r\n\r\nTLS"],
    ],
)
def test_the_answer_of_a_proxy_is_read_up_to_its_empty_line_and_no_further(answers):
    request, first = through_mock("127.0.0.1:{}", answers)
    assert first == b"TLS" and request.startswith(b"CONNECT [::1]:7000 HTTP/1.1\r\n")


@pytest.mark.parametrize(
    "answer", [b"", b"SSH-2.0-OpenSSH\r\n", b"HTTP/1.1 200 OK\r\n", b"HTTP/1.1 200 " + b"x" * 20_000]
)
def test_an_answer_that_is_none_of_a_proxy_gets_a_sentence(answer):
    with pytest.raises(ProxyError, match="has ended the connection, or is of another kind"):
        through_mock("127.0.0.1:{}", [answer])


@pytest.mark.parametrize(
    ("written", "sent"),
    [("päss", "päss".encode()), ("5€", "5€".encode()), ("p%C3%A4ss", "päss".encode()), ("p%E4ss", b"p\xe4ss")],
)
def test_a_password_is_sent_as_the_bytes_of_its_url(written, sent):
    request, _ = through_mock(f"http://ada:{written}@127.0.0.1:{{}}", [b"HTTP/1.1 200 OK\r\n\r\nTLS"])
    assert b"Proxy-Authorization: Basic " + base64.b64encode(b"ada:" + sent) + b"\r\n" in request


def test_a_socks_proxy_takes_any_password_that_fits(tmp_path, monkeypatch, walled, port):
    with running_proxy("socks5", tmp_path, "päss€") as address:
        monkeypatch.setenv("ALL_PROXY", f"socks5://ada:päss€@{address}")
        connect_blocking("127.0.0.1", port, 60).close()
        with pytest.raises(ProxyError, match="more than 255 bytes"):
            asyncio.run(proxy.Proxy.parse(f"socks5://ada:{'€' * 86}@{address}").connect("127.0.0.1", port))


def test_two_chained_proxies_leave_nothing_of_their_answers(tmp_path, far):
    with (
        running_proxy("http", tmp_path) as outer,
        running_proxy("http", tmp_path, upstream=outer) as inner,
        socket.create_server(("127.0.0.1", 0)) as listener,
    ):
        use_proxy(inner)
        for _ in range(40):
            with connect_blocking(*listener.getsockname(), 60) as sock, listener.accept()[0] as peer:
                peer.sendall(b"\x16")
                assert sock.recv(100) == b"\x16"


@SCHEMES
def test_a_node_without_a_way_out_lets_the_proxy_resolve_the_name(scheme, tmp_path, monkeypatch, walled, port):
    with running_proxy(scheme, tmp_path, "secret") as address:
        monkeypatch.setenv("ALL_PROXY", f"{scheme}://ada:secret@{address}")
        with connect_blocking("localhost", port, 60) as sock:
            assert sock.getpeername() == ("localhost", port)
    assert "localhost" in (tmp_path / f"{scheme}.log").read_text()


@SCHEMES
@pytest.mark.parametrize(("user", "words"), [("ada:wrong@", "does not accept"), ("", "asks for a user")])
def test_a_proxy_that_refuses_the_user_gets_a_sentence(scheme, user, words, tmp_path, monkeypatch, far, port):
    with running_proxy(scheme, tmp_path, "secret") as address:
        monkeypatch.setenv("HTTPS_PROXY", f"{scheme}://{user}{address}")
        use_proxy(f"{scheme}://{address}")
        (finding,) = check_participant(f"127.0.0.1:{port}")
    assert words in finding.text and address in finding.text and "wrong" not in finding.text


def test_a_proxy_for_the_web_changes_nothing_for_those_who_connect_directly(tmp_path, monkeypatch, far, port):
    (closed,) = free_ports(1)
    with running_proxy("http", tmp_path, only_port=443) as address:
        monkeypatch.setenv("HTTPS_PROXY", f"http://{address}")
        with connect_blocking("127.0.0.1", port, 60) as sock:
            assert not isinstance(sock, ProxiedSocket)
        with pytest.raises(ConnectionRefusedError):  # which shows the others that a process has died
            connect_blocking("127.0.0.1", closed, 60)
        use_proxy(f"http://{address}")
        with pytest.raises(ProxyError, match=f"does not allow connections to 127.0.0.1:{port}"):
            connect_blocking("127.0.0.1", port, 60)


def test_a_dead_proxy_is_logged_once_and_is_not_taken_for_a_dead_peer(far, port, caplog):
    use_proxy(f"socks5://127.0.0.1:{free_ports(1)[0]}")
    for _ in range(2):
        with pytest.raises(ProxyError, match="cannot be reached") as caught:
            asyncio.run(connect(f"127.0.0.1:{port}", None))
        assert not isinstance(caught.value, ConnectionRefusedError)
    assert len(caplog.records) == 1


@pytest.mark.slow
@SCHEMES
def test_a_link_has_its_streams_through_a_proxy(scheme, tmp_path, monkeypatch, walled):
    monkeypatch.setattr(helpers, "STREAMS", 2)

    async def run():
        owner = Owner.load_or_create(tmp_path / "owner")
        inside, outside = [await start(owner, tmp_path, name) for name in ("inside", "outside")]
        inside.transport.relayed.hidden = True
        inside.peer = replace(inside.peer, address="")
        for node in (inside, outside):
            node.transport.set_members({one.peer.peer_id: one.peer for one in (inside, outside)})
        await inside.events.until(lambda: inside.events.ups)
        await outside.events.until(lambda: outside.events.ups)
        lane = inside.transport._links[outside.peer.peer_id].lanes[Lane.BULK]
        await helpers.streams_are_open(inside, outside)
        await chat(inside, outside, "through the proxy")
        assert lane.streams == 2 and lane.bundle.address == outside.peer.address
        await close(inside, outside)

    with running_proxy(scheme, tmp_path) as address:
        monkeypatch.setenv("ALL_PROXY", f"{scheme}://{address}")
        asyncio.run(run())


@pytest.mark.parametrize("is_member", [True, False])
def test_the_doctor_says_by_which_way_and_how_fast_a_relay_is_reached(is_member, tmp_path, monkeypatch, far):
    monkeypatch.setattr(speed, "SIZES", (1 << 16, 1 << 20))
    host, stranger = (Identity.load_or_create(tmp_path / name) for name in ("host", "stranger"))
    budget = RelayBudget()

    async def run(listener):
        serving = asyncio.create_task(TunnelServer(host.peer_id, budget, print).serve(listener))
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        finding = await asyncio.to_thread(relay_finding, address, host if is_member else stranger)
        serving.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await serving
        return finding

    with running_proxy("http", tmp_path) as address, socket.create_server(("127.0.0.1", 0)) as listener:
        use_proxy(address)
        finding = asyncio.run(run(listener))
    assert f"through the proxy http://{address}" in finding.text
    assert (finding.level is Level.GOOD) == ("Mbit/s up" in finding.text) == is_member
    assert budget.relayed_bytes == pytest.approx(2 * sum(speed.SIZES) * is_member, rel=1e-4)  # with the requests
