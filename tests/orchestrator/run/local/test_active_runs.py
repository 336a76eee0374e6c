"""How commands find the runs of this machine."""

from __future__ import annotations

import errno
import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.active_runs import ActiveRun, find_run


@pytest.fixture(autouse=True)
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("RAY_AUTH_TOKEN", "of another cluster")
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    return tmp_path


@pytest.fixture
def address() -> Iterator[str]:
    """Address at which something listens, as a Ray cluster would."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def write(run_id: str, address: str, written_at: float) -> Path:
    path = ActiveRun(run_id=run_id, address=address, token=f"token of {run_id}", driver=1).write()
    os.utime(path, (written_at, written_at))
    return path


def test_the_owner_finds_its_own_site_although_a_guest_of_this_machine_has_joined_later(address: str) -> None:
    write("otter", address, 1)
    write("other", address, 2)
    ActiveRun("otter", address, "token of the guest", 2, is_guest=True).write("otter@guest")
    assert find_run("", "") == (address, "otter") and os.environ["RAY_AUTH_TOKEN"] == "token of the guest"
    assert find_run("", "", as_owner=True) == (address, "otter") and os.environ["RAY_AUTH_TOKEN"] == "token of otter"


def test_the_newest_run_is_found_with_its_token(address: str) -> None:
    for number, run_id in enumerate(("first", "last", "middle")):
        write(run_id, address, 100.0 * (number if run_id != "last" else 9))
    assert find_run("", "") == (address, "last")
    assert os.environ["RAY_AUTH_TOKEN"] == "token of last"
    assert find_run("middle", "") == (address, "middle")
    assert os.environ["RAY_AUTH_TOKEN"] == "token of middle"


def test_a_note_is_readable_by_its_user_only(address: str) -> None:
    assert write("mine", address, 1.0).stat().st_mode & 0o777 == 0o600


def test_the_note_of_a_cluster_that_has_ended_is_deleted() -> None:
    path = write("ended", "127.0.0.1:1", 1.0)
    with pytest.raises(ConfigError, match=r"^Run ended is not active on this machine\. Use --address"):
        find_run("ended", "")
    assert not path.exists()
    with pytest.raises(ConfigError, match=r"^No run is active on this machine\."):
        find_run("", "")


def test_an_incomplete_note_is_skipped(address: str) -> None:
    write("complete", address, 1.0)
    incomplete = write("incomplete", address, 2.0)
    for text in ('{"run_id": "inc', '{"run_id": "incomplete"}'):
        incomplete.write_text(text)
        assert find_run("", "") == (address, "complete")


VALID = {"run_id": "strange", "address": "127.0.0.1:6379", "token": "", "driver": 1}


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "null",
        "[" * 100_000,
        "\0",
        *(
            json.dumps(VALID | {key: value})
            for key, value in [
                ("run_id", ""),
                ("run_id", None),
                ("address", None),
                ("address", ""),
                ("address", "127.0.0.1:99999"),
                ("address", "127.0.0.1:-1"),
                ("address", f"{'x' * 70}.org:80"),
                ("token", "a\0b"),
                ("token", 5),
            ]
        ),
    ],
)
def test_a_strange_note_does_not_hide_the_others(address: str, state_home: Path, text: str) -> None:
    write("good", address, 1.0)
    folder = state_home / "tessera" / "runs"
    (folder / "strange.json").write_text(text)
    (folder / "folder.json").mkdir()
    (folder / "gone.json").symlink_to("nowhere")
    assert find_run("", "") == (address, "good")
    with pytest.raises(ConfigError, match="Run strange is not active"):
        find_run("strange", "")


@pytest.mark.parametrize("error", [errno.ENETUNREACH, errno.ECONNREFUSED], ids=["no network", "the head restarts"])
def test_a_note_stays_while_a_cluster_is_out_of_reach(monkeypatch: pytest.MonkeyPatch, error: int) -> None:
    path = write("far", "[2001:db8::5]:6379", 1.0)

    def unreachable(*_: object, **__: object) -> None:
        raise OSError(error, os.strerror(error))

    monkeypatch.setattr(socket, "create_connection", unreachable)
    with pytest.raises(ConfigError, match="Run far is not active"):
        find_run("far", "")
    assert path.exists()


def test_a_given_address_needs_no_note(address: str) -> None:
    assert find_run("elsewhere", "10.0.0.1:6379") == ("10.0.0.1:6379", "elsewhere")
    write("here", address, 1.0)
    assert find_run("", "10.0.0.1:6379") == ("10.0.0.1:6379", "here")
    assert os.environ["RAY_AUTH_TOKEN"] == "of another cluster"
