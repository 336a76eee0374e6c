"""Connecting to an address that may or may not be that of a Ray cluster. `ray.init` is replaced."""

from __future__ import annotations

import http.server
import os
import socket
import threading
import types
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from orchestrator.run.cluster import connection
from orchestrator.run.cluster.address import ClusterUnreachableError
from orchestrator.run.cluster.connection import CLUSTER_ID_METHOD, connect_to_ray


@pytest.fixture(autouse=True)
def processes(monkeypatch: pytest.MonkeyPatch) -> list[types.SimpleNamespace]:
    """The processes of this machine: a Ray node is one of them."""
    found = [types.SimpleNamespace(info={"name": name}, cmdline=list) for name in ("bash", "raylet")]
    monkeypatch.setattr(connection.psutil, "process_iter", lambda _: found)
    return found


@pytest.fixture
def connected(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses to which `ray.init` has connected."""
    addresses: list[str] = []
    monkeypatch.setattr(connection.ray, "init", lambda address, **_: addresses.append(address))
    return addresses


@contextmanager
def silence() -> Iterator[int]:
    """A server that accepts connections and says nothing."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@contextmanager
def dashboard() -> Iterator[int]:
    """A web server, such as Ray's dashboard."""
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join()


@contextmanager
def grpc_server(method: str, code: grpc.StatusCode | None = None) -> Iterator[int]:
    """A gRPC server that answers one method, or refuses it with `code`."""

    def answer(request: bytes, context: grpc.ServicerContext) -> bytes:
        if code is not None:
            context.abort(code, "")
        return b""

    service, name = method.strip("/").split("/")
    handlers = {name: grpc.unary_unary_rpc_method_handler(answer)}
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, handlers),))
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield port
        server.stop(None).wait()


@pytest.mark.parametrize("code", [None, grpc.StatusCode.UNAUTHENTICATED], ids=["open", "needs a token"])
def test_a_ray_cluster_is_connected_to(connected: list[str], code: grpc.StatusCode | None) -> None:
    with grpc_server(CLUSTER_ID_METHOD, code) as port:
        connect_to_ray(f"127.0.0.1:{port}", "ray.address")
    assert connected == [f"127.0.0.1:{port}"]


@pytest.mark.parametrize(
    "server",
    [silence, dashboard, lambda: grpc_server("/ray.rpc.RayletDriver/Schedule")],
    ids=["silence", "web", "grpc"],
)
def test_another_server_is_not_taken_for_a_ray_cluster(
    connected: list[str], monkeypatch: pytest.MonkeyPatch, server: object
) -> None:
    monkeypatch.setattr(connection, "ANSWER_S", 0.5)
    assert callable(server)
    with server() as port, pytest.raises(ClusterUnreachableError) as error:
        connect_to_ray(f"127.0.0.1:{port}", "ray.address")
    assert str(error.value).startswith(f"What answers at 127.0.0.1:{port} (ray.address) is not a Ray cluster")
    assert not connected


def test_a_port_without_a_server_is_refused(connected: list[str]) -> None:
    with silence() as port:
        pass
    with pytest.raises(ClusterUnreachableError, match=rf"^Nothing answers at 127.0.0.1:{port} \(--address\): Conn"):
        connect_to_ray(f"127.0.0.1:{port}", "--address")
    assert not connected


@pytest.mark.parametrize("address", ["10.0.0.1", "ray://10.0.0.1:10001", "local", "10.0.0.1:x", ""])
def test_an_address_without_host_and_port_is_refused(connected: list[str], address: str) -> None:
    with pytest.raises(ClusterUnreachableError, match=r"must be host:port\. Ray's port is usually 6379\.$"):
        connect_to_ray(address, "ray.address")
    assert not connected


def test_the_address_that_a_cluster_has_left_is_checked_too(
    connected: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A cluster that was killed leaves the file behind."""
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    (tmp_path / "ray").mkdir()
    with silence() as port:
        pass
    (tmp_path / "ray" / "ray_current_cluster").write_text(f"127.0.0.1:{port}\n")
    with pytest.raises(ClusterUnreachableError, match=rf"{port} \(of the last `ray start` on this machine\): "):
        connect_to_ray("auto", "RAY_ADDRESS")
    assert not connected


def test_a_cluster_of_another_user_must_be_named(
    connected: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "ray").mkdir()
    file = tmp_path / "ray" / "ray_current_cluster"
    file.write_text("10.0.0.1:6379\n")
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    stat = os.stat_result((0o100644, 0, 0, 1, 4321, 4321, 14, 0, 0, 0))
    monkeypatch.setattr(Path, "stat", lambda self, **_: stat)
    with pytest.raises(ClusterUnreachableError, match=r"If you trust it, set ray\.address=10\.0\.0\.1:6379\.$"):
        connect_to_ray("auto", "RAY_ADDRESS")
    assert not connected


def test_an_address_that_cannot_be_read_is_ignored(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name, content in (("first", b"\xff\xfe"), ("second", b"127.0.0.1:7\n")):
        (tmp_path / name / "ray").mkdir(parents=True)
        (tmp_path / name / "ray" / "ray_current_cluster").write_bytes(content)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path / "first"))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "second"))
    assert connection._latest_address() == "127.0.0.1:7"


def test_a_machine_without_ray_is_told_to_start_it(
    connected: list[str], processes: list[types.SimpleNamespace], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "_latest_address", lambda: "auto")
    connect_to_ray("auto", "RAY_ADDRESS")
    processes.pop()
    with pytest.raises(ClusterUnreachableError, match="No Ray cluster runs on this machine"):
        connect_to_ray("auto", "RAY_ADDRESS")
    assert connected == ["auto"]


def test_a_machine_outside_the_cluster_is_told_so(connected: list[str], processes: list[types.SimpleNamespace]) -> None:
    processes.pop()
    with (
        grpc_server(CLUSTER_ID_METHOD) as port,
        pytest.raises(ClusterUnreachableError, match="This machine is not"),
    ):
        connect_to_ray(f"127.0.0.1:{port}", "ray.address")
    assert not connected


@pytest.mark.parametrize(
    ("code", "end"),
    [
        (None, "(ray.address): Version mismatch: Ray: 2.44."),
        (grpc.StatusCode.UNAUTHENTICATED, "to the values that the cluster was started with."),
    ],
)
def test_the_reason_of_ray_is_one_sentence(
    monkeypatch: pytest.MonkeyPatch, code: grpc.StatusCode | None, end: str
) -> None:
    def refuse(**_: object) -> None:
        raise RuntimeError("Version mismatch:\n    Ray: 2.44\n")

    monkeypatch.setattr(connection.ray, "init", refuse)
    with grpc_server(CLUSTER_ID_METHOD, code) as port, pytest.raises(ClusterUnreachableError) as error:
        connect_to_ray(f"127.0.0.1:{port}", "ray.address")
    assert str(error.value).endswith(end)


def test_a_driver_connects_again_after_a_node_has_unpacked_its_jobs_folder_anew(tmp_path, monkeypatch) -> None:
    unpacked = tmp_path / "unpacked"
    unpacked.mkdir()
    monkeypatch.chdir(unpacked)
    for name in ("PWD", "RAY_OVERRIDE_JOB_RUNTIME_ENV"):
        monkeypatch.setenv(name, "")
    monkeypatch.setattr(connection, "connect_to_ray", lambda *_, **__: None)
    for _ in range(2):
        connection.connect_with_project("127.0.0.1:1", "ray.address")
        assert os.getcwd() == str(unpacked)
        unpacked.rmdir()
        unpacked.mkdir()
