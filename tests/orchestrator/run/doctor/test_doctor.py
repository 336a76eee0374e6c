"""`tessera doctor` finds what is planted, and says what to mend."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from unittest import mock

import pytest

from actors.transport.connections.address import join_address
from actors.transport.connections.sockets import own_addresses
from actors.transport.security.identity import Identity, Owner
from actors.transport.security.tls import server_context
from orchestrator.cli.main import main
from orchestrator.config.run_config import RunConfig
from orchestrator.run.doctor import machine, reachability
from orchestrator.run.doctor.finding import Finding, Level
from orchestrator.run.doctor.machine import check_folders, check_proxy, check_ray_token
from orchestrator.run.doctor.reachability import check_participant
from sharding.measurement.nvidia import Card, Driver


@pytest.fixture
def served(tmp_path: Path) -> Iterator[str]:
    """The address of a server with a participant's certificate."""
    owner, identity = Owner.create(tmp_path / "owner"), Identity.load_or_create(tmp_path / "amber-otter")
    identity.install(owner.issue(identity.public_key, "amber-otter", "a-run"), owner.ca_pem)
    context = server_context(identity)

    def answer() -> None:
        connection, _ = listener.accept()
        with connection, pytest.raises(OSError):  # the client has no certificate
            context.wrap_socket(connection, server_side=True).recv(1)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=answer)
        thread.start()
        yield join_address(*listener.getsockname())
        thread.join()


def test_a_participant_that_answers_is_named(served: str) -> None:
    (found,) = check_participant(served)
    assert found.level is Level.GOOD and found.text.startswith("amber-otter of run a-run answers after ")


@pytest.mark.parametrize(
    ("year", "text", "remedy"),
    [
        (2020, "is valid only from", "Set the clock of this machine: it says 2020-"),
        (2090, "has expired", "Ask the run's"),
    ],
)
def test_a_wrong_clock_and_an_old_certificate_are_told_apart(
    served: str, monkeypatch: pytest.MonkeyPatch, year: int, text: str, remedy: str
) -> None:
    class Clock(datetime):
        @classmethod
        def now(cls, tz: object = None) -> datetime:  # type: ignore[override]
            return datetime(year, 1, 1, tzinfo=UTC)

    monkeypatch.setattr(reachability, "datetime", Clock)
    (found,) = check_participant(served)
    assert found.level is Level.PROBLEM and text in found.text and found.remedy.startswith(remedy)


def test_each_way_not_to_reach_a_participant_has_its_own_sentence() -> None:
    def speak() -> None:
        connection, _ = listener.accept()
        connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        connection.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        taken = join_address(*listener.getsockname())
        thread = threading.Thread(target=speak)
        thread.start()
        found = [*check_participant(taken)]
        thread.join()
    for address in (taken, "a:http", "no-such-host.invalid:7000"):
        found += check_participant(address)
    assert all(one.level is Level.PROBLEM and one.remedy for one in found)
    assert [one.text.partition(":")[0] for one in found] == [
        "what answers there is no participant",
        "the machine answers, but nothing listens at this port",
        "'a",
        "the name is not known",
    ]


def test_packages_are_compared_with_what_tessera_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    needed = ["numpy>=999", "no-such-package>=1", "pytest>=1", "numpy>=999; extra == 'gpu'"]
    monkeypatch.setattr(metadata, "requires", lambda name: needed)
    found = list(machine.check_packages())
    assert [one.remedy for one in found] == ["pip install 'numpy>=999'", "pip install 'no-such-package>=1'"]
    assert found[1].text == "no-such-package is not installed, but Tessera needs >=1"


@pytest.mark.slow
def test_a_gpu_that_torch_cannot_use_is_a_problem(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import torch

    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(machine, "NVIDIA_DRIVER", tmp_path / "none")
    monkeypatch.setattr(machine, "find_driver", lambda: None)
    (found,) = machine.check_devices()
    assert found.level is Level.GOOD
    driver = Driver("570.1", (12, 8), (Card("RTX 4090", "GPU-a", (8, 9), 1),))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(machine, "find_driver", lambda: driver)
    monkeypatch.setattr("sharding.engine.device_choice.find_driver", lambda: driver)
    monkeypatch.setattr(torch, "ones", mock.Mock(side_effect=RuntimeError("The NVIDIA driver is too old")))
    (found,) = machine.check_devices()
    assert found.level is Level.PROBLEM and "cannot use RTX 4090 (capability 8.9) with driver 570.1" in found.text


def test_folders_that_cannot_be_written_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file" / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    problems = [one for one in check_folders(RunConfig()) if one.level is Level.PROBLEM]
    assert [one.text for one in problems] == [f"{tmp_path}/file/state/tessera, for state, cannot be written"]


def test_a_proxy_is_named_without_its_password_and_one_that_cannot_be_used_is_a_warning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "https_proxy", "http_proxy", "all_proxy"):
        monkeypatch.delenv(name, raising=False)
    assert list(check_proxy()) == []
    monkeypatch.setenv("https_proxy", "http://ada:secret@proxy:3128")
    monkeypatch.setenv("ALL_PROXY", "socks4://ada:secret@proxy")
    used, unused = check_proxy()
    assert used.level is Level.GOOD and "http://proxy:3128" in used.text
    assert unused.level is Level.WARNING and unused.text.startswith("ALL_PROXY")
    assert "secret" not in f"{used}{unused}"


def test_the_command_prints_json_and_fails_on_a_problem(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("orchestrator.run.doctor.checkup.check_participant", lambda address: [unreachable(address)])
    assert main(["doctor", "--json", "--reach", "192.0.2.1:7000"]) == 1
    found = json.loads(capsys.readouterr().out)
    assert found[-1] == {"about": "192.0.2.1:7000", "level": "problem", "text": "no answer", "remedy": "Wait"}
    assert {"packages", "devices", "processor", "memory", "folders"} <= {one["about"] for one in found}


def unreachable(address: str) -> Finding:
    return Finding(address, Level.PROBLEM, "no answer", "Wait")


def test_own_addresses_are_not_those_of_others() -> None:
    assert not set(own_addresses().values()) & {"192.0.2.1", "2001:db8::1"}


def test_a_ray_cluster_of_others_needs_a_token(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(tmp_path / "none"))
    assert not list(check_ray_token(""))
    for token, level in (("secret", Level.GOOD), ("", Level.WARNING)):
        monkeypatch.setenv("RAY_AUTH_TOKEN", token)
        assert [one.level for one in check_ray_token("head:6379")] == [level]
