"""Under default settings, other accounts of the machine get neither a user's model nor her text."""

import contextlib
import functools
import http.client
import http.server
import io
import os
import socket
import stat
import threading

import pytest

from orchestrator.config.loading import load
from orchestrator.environment.output import own_account
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.own_account import is_own_account
from orchestrator.inference.answering.page_proxy import PageProxy
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.telemetry.sinks.live_page import PageServer
from tests.orchestrator.club.member_page.conftest import finished, page  # noqa: F401
from tests.orchestrator.inference.gateway.support import serving

NOBODY = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a socket to another account")


def connect(port, owner, host="127.0.0.1"):
    client = socket.create_connection((host, port), timeout=60)
    os.fchown(client.fileno(), owner, -1)
    return client


def status(port, path, owner=NOBODY, key="none", method="GET"):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.sock = connect(port, owner)
        connection.request(method, path, headers={"Authorization": f"Bearer {key}"})
        return connection.getresponse().status


@needs_root
def test_another_account_needs_a_key_for_the_gateway(tmp_path):
    with serving(tmp_path) as served:
        assert status(served.port, "/v1/models") == 401
        assert status(served.port, "/v1/models", owner=0) == 200
        assert status(served.port, "/v1/models", key=served.keys.create("colleague")) == 200


@needs_root
def test_the_live_page_does_not_lend_its_key_to_another_account(tmp_path):
    with serving(tmp_path) as served:
        proxy = PageProxy("127.0.0.1", served.port, served.guard.own_key)
        with contextlib.closing(PageServer(0, bytes, lambda: proxy)) as server:
            port = server.port
            keys = ("none", "", served.keys.create("colleague"), served.keys.create("other")[:-1])
            assert [status(port, "/v1/models", key=key) for key in keys] == [401, 401, 200, 401]
            assert status(port, "/v1/models", owner=0) == 200


@needs_root
def test_another_account_sees_neither_the_live_page_nor_the_lobby():
    with contextlib.closing(PageServer(0, lambda: b"the run's settings")) as server:
        assert (status(server.port, "/"), status(server.port, "/", owner=0)) == (403, 200)


@needs_root
@pytest.mark.slow
def test_no_key_lets_another_account_run_the_members_commands(page):  # noqa: F811
    port = int(page.url.rpartition(":")[2])
    key = page.keys.create("machine")
    assert status(port, "/api/club", key=key) == 200
    assert status(port, "/api/contribute", key=key, method="POST") == 403


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("path", ["/api/conversations", "/api/club"])
def test_another_account_cannot_act_as_the_member(page, path):  # noqa: F811
    port = int(page.url.rpartition(":")[2])
    assert (status(port, path), status(port, path, owner=0)) == (401, 200)


@needs_root
@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1"])
def test_hanging_up_does_not_hide_the_account(host):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        for owner in (0, NOBODY):
            with connect(listener.getsockname()[1], owner, host) as client, listener.accept()[0] as accepted:
                ends = accepted.getpeername(), accepted.getsockname()
                assert is_own_account(*ends) == (owner == 0)
                client.close()
                assert not is_own_account(*ends)


def test_other_systems_find_the_connection_among_the_users_processes(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        monkeypatch.setattr(own_account.psutil, "process_iter", lambda: [own_account.psutil.Process()])
        ends = tuple(own_account._endpoint(*end) for end in (client.getsockname(), listener.getsockname()))
        assert own_account._is_in_own_process(ends)
        monkeypatch.setattr(os, "geteuid", lambda: NOBODY + 1)
        assert not own_account._is_in_own_process(ends)


@contextlib.contextmanager
def answering(handler):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def start(source):
    console = PlainConsole(file=io.StringIO())
    resolve_config(load(None, [f"data.source='{source}'", "train.seq_len=16"]), console)
    return console.file.getvalue()


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "diary.txt").write_text("".join(f"Entry {number} is nobody's business.\n" for number in range(500)))
    return tmp_path / "cache" / "tessera"


@pytest.mark.parametrize("is_old", [False, True])
def test_the_cache_of_private_text_is_closed(tmp_path, cache, is_old):
    if is_old:
        cache.mkdir(0o755, parents=True)
    start(tmp_path / "diary.txt")
    assert any(cache.iterdir()) and stat.S_IMODE(cache.stat().st_mode) == 0o700


@pytest.mark.parametrize("query", ["?signature=secret", "?a=1&key=secret%2F", "?key=a/secret"])
def test_a_sources_password_and_signature_are_neither_cached_nor_printed(tmp_path, cache, query):
    with answering(functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)) as port:
        said = start(f"http://ada:secret@127.0.0.1:{port}/diary.txt{query}")
        with pytest.raises(ValueError, match=r"missing\.txt") as refusal:
            start(f"http://ada:secret@127.0.0.1:{port}/missing.txt{query}")
    assert "Tokenising http://127.0.0.1" in said and "secret" not in f"{said} {refusal.value}"
    assert [path.name for path in cache.iterdir() if b"secret" in path.read_bytes()] == []
