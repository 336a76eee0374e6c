"""The README's job, on the private cluster of `scripts/with-ray`."""

import contextlib
import json
import os
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from ray._private.ray_constants import DEFAULT_DASHBOARD_AGENT_LISTEN_PORT

from orchestrator.run.local.local_cluster import LocalCluster
from tests.docs.pages import ROOT, blocks
from tests.system.conftest import HANGS_S

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("no_forks")]


@pytest.fixture
def other_ray(monkeypatch):
    """A cluster that the user already runs. One of `ray start` would also have the usual port of the agent."""
    monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # so that what the cluster sets is undone
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.closing(LocalCluster(dashboard=False, object_store_mb=100)))
        with contextlib.suppress(OSError):  # a real one has it
            stack.enter_context(socket.create_server(("127.0.0.1", DEFAULT_DASHBOARD_AGENT_LISTEN_PORT)))
        yield


@pytest.mark.large
@pytest.mark.usefixtures("other_ray")
def test_the_readmes_job_trains_on_its_own_cluster_and_leaves_its_report_at_home(tmp_path):
    commands = [command for block in blocks(ROOT / "README.md") for command in block.commands]
    (line,) = (command for command in commands if command.startswith("scripts/with-ray"))
    variables = {"HOME": str(tmp_path), "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])}
    command = [sys.executable, "-m", "orchestrator.cli.demos.with_ray", *shlex.split(line)[1:], "train.steps=2"]
    subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=True, timeout=HANGS_S)
    (report,) = (tmp_path / "tessera").glob("*/report.json")
    assert json.loads(report.read_text())["totals"]["outcome"] == "finished"
