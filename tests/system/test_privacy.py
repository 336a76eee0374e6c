"""A simulation with the default telemetry contacts no other machine. Its processes have the right priorities."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from actors.shards.priority import SHARD_NICENESS
from actors.transport.connections.address import is_loopback
from tests.system.conftest import HANGS_S, PACED, ROOT, SMALL

pytestmark = [
    pytest.mark.system,
    pytest.mark.usefixtures("no_forks"),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root to make a network namespace"),
]

DNS = 53
TALKS = """
import socket
socket.socket(type=socket.SOCK_DGRAM).sendto(b"hello", ("192.0.2.1", 9))
socket.socket(type=socket.SOCK_DGRAM).connect(("192.0.2.2", 9))
"""


def attempts(folder: Path, *arguments: str) -> dict[str, Any]:
    """Run Python on a sealed machine, without what the tests have set for Ray and wandb."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "WANDB_", "HF_"))}
    environment["XDG_STATE_HOME"] = str(folder / "state")
    sealed = ["unshare", "--net", "--uts", sys.executable, "-m", "tests.system.sealed_machine", str(folder)]
    command = [*sealed, sys.executable, *arguments]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, timeout=HANGS_S, check=False)
    assert done.returncode == 0, done.stderr.decode()
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def test_the_recorder_sees_a_packet_and_a_connection_without_one(tmp_path: Path) -> None:
    found = attempts(tmp_path, "-c", TALKS)
    assert found["packets"] == ["192.0.2.1"]
    assert ["192.0.2.2", 9] in found["connections"]


def test_a_simulation_stays_on_loopback_and_its_control_processes_have_normal_priority(tmp_path: Path) -> None:
    settings = [one for one in SMALL if not one.startswith("telemetry.")]
    settings += [*PACED, "layout.stages=2", "layout.replicas=1", "train.steps=3", f"telemetry.output={tmp_path}"]
    found = attempts(tmp_path, "-m", "orchestrator", "simulate", *settings, "run_id=sealed")
    assert list((tmp_path / "sealed" / "wandb").glob("offline-run-*")), "wandb has taken part"
    assert found["packets"] == []
    assert found["connections"], "Ray's own connections are seen"
    assert [(host, port) for host, port in found["connections"] if port == DNS or not is_loopback(host)] == []
    own = os.nice(0)
    assert found["niceness"] == {"ray::MeshActor": [own], "ray::ShardActor": [max(own, SHARD_NICENESS)]}
    assert found["oom_scores"] == {"ray::MeshActor": 0, "ray::ShardActor": 1000}
