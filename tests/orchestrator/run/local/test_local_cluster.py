"""The folder and the start of a local Ray cluster. Ray itself does not start."""

from __future__ import annotations

import contextlib
import io
import json
import shutil
import sys
import tempfile
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest

from orchestrator.run.local import local_cluster
from orchestrator.run.local.local_cluster import MAX_TEMP_BYTES, LocalCluster, make_private_folder

SOCKET = "r/session_2026-12-17_07-34-56_123456_1234567/sockets/plasma_store"


@pytest.fixture
def short() -> Iterator[Path]:
    """A folder whose path is short enough for TMPDIR; that of `tmp_path` is not."""
    folder = Path(tempfile.mkdtemp(prefix="t", dir="/tmp"))
    yield folder
    shutil.rmtree(folder)


@pytest.mark.parametrize("temp", ["", "x" * 200, "missing"])
def test_an_unusable_tmpdir_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, temp: str) -> None:
    monkeypatch.setenv("TMPDIR", temp and (f"/{temp}" if temp == "missing" else str(tmp_path / temp)))
    folder = Path(make_private_folder())
    assert folder.parent == Path("/tmp") and folder.stat().st_mode & 0o077 == 0
    folder.rmdir()


def test_a_short_tmpdir_is_used_and_leaves_room_for_sockets(short: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(short))
    folder = Path(make_private_folder())
    assert folder.parent == short
    assert len(str(folder / SOCKET)) - len(str(short)) + MAX_TEMP_BYTES <= 103


def test_no_usable_folder_is_one_sentence(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(**_: object) -> str:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(tempfile, "mkdtemp", refuse)
    with pytest.raises(RuntimeError, match=r"^No folder for its temporary files \(Permission denied\)\. Set TMPDIR"):
        make_private_folder()


def test_ctrl_c_while_ray_starts_ends_its_process(short: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its process would report that a run continues without its driver."""
    written: list[str] = []

    def interrupt() -> str:
        raise KeyboardInterrupt

    process = types.SimpleNamespace(
        pid=1, wait=lambda timeout: None,
        stdin=types.SimpleNamespace(write=written.append, close=lambda: None),
        stdout=types.SimpleNamespace(readline=interrupt, close=lambda: None),
    )  # fmt: skip
    monkeypatch.setenv("TMPDIR", str(short))
    monkeypatch.setattr(local_cluster.subprocess, "Popen", lambda *_, **__: process)
    monkeypatch.setattr(local_cluster.select, "select", lambda streams, *_: (streams, [], []))
    with pytest.raises(KeyboardInterrupt):
        LocalCluster(dashboard=False, object_store_mb=1)
    assert written == ["end\n"] and not list(short.iterdir())


def test_ray_gets_a_folder_inside_the_private_one(short: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray makes its temporary folder writable for all users of the machine."""
    given: dict[str, Any] = {}
    fake: Any = types.ModuleType("ray")
    fake.init, fake.shutdown = given.update, lambda: None
    fake.get_runtime_context = lambda: types.SimpleNamespace(gcs_address="127.0.0.1:1")
    options = {"dashboard": False, "object_store_mb": 1, "temp": str(short)}
    monkeypatch.setitem(sys.modules, "ray", fake)
    monkeypatch.setattr(local_cluster, "private_api_server", contextlib.nullcontext)
    monkeypatch.setattr(local_cluster, "only_what_actors_need", contextlib.nullcontext)
    monkeypatch.setattr(sys, "argv", ["local_cluster", json.dumps(options)])
    monkeypatch.setattr(sys, "stdin", io.StringIO("end\n"))
    monkeypatch.setattr(local_cluster.signal, "signal", lambda *_: None)
    node = Mock()
    monkeypatch.setattr(local_cluster, "leave_cluster", lambda: node)
    local_cluster.main()
    node.kill_all_processes.assert_called_once()
    assert Path(given["_temp_dir"]).parent == short


def test_a_cluster_that_does_not_start_in_time_is_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orchestrator.run.local.local_cluster.START_TIMEOUT_S", 0.0)
    before = set(psutil.Process().children(recursive=True))
    with pytest.raises(RuntimeError, match="has not started within 0 s"):
        LocalCluster(dashboard=False, object_store_mb=80)
    assert set(psutil.Process().children(recursive=True)) <= before
