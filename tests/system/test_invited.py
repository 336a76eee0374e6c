"""A sealed training of two invited sites over its whole life: a stop, a resume, a site that restarts, and serving."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from pathlib import Path

import psutil
import pytest

from checkpoint.catalog import CheckpointState, catalog
from checkpoint.storage.store import Store
from orchestrator.run.local.local_cluster import LocalCluster
from tests.ports import free_ports
from tests.system.conftest import HANGS_S, PACED, ROOT, SMALL, wait_for
from tests.system.fork_server import FORKED

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("forks")]
TESSERA = [*FORKED, "-m", "orchestrator"]


class Site:
    """One participant of an invitation, on a Ray cluster of its own."""

    def __init__(self, command: list[str], invitation: Path, number: int) -> None:
        name = json.loads((invitation / "roster.json").read_text())["members"][number]["name"]
        self.ray, self.log = LocalCluster(dashboard=False, object_store_mb=128), invitation / f"{name}.log"
        own = [f"mesh.invitation_dir={invitation}", f"mesh.participants=[{name}]", f"ray.address={self.ray.address}"]
        with self.log.open("a") as log:
            command = [*TESSERA, *command, *own, f"telemetry.output={invitation.parent / name}"]
            self.driver = subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log, text=True)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [*TESSERA, *arguments, "--address", self.ray.address]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=HANGS_S, check=False)

    def close(self) -> None:
        """As if its machine had lost power."""
        processes = [self.driver.pid]
        with contextlib.suppress(psutil.Error):
            processes += [one.pid for one in psutil.Process(self.ray.pid).children(recursive=True)]
        for pid in processes:
            with contextlib.suppress(psutil.Error):
                psutil.Process(pid).send_signal(signal.SIGKILL)
        self.driver.wait()
        self.ray.close()


def test_two_sites_stop_resume_restart_and_serve_a_sealed_model(tmp_path: Path) -> None:
    url = str(tmp_path / "store")
    settings = [*SMALL, *PACED, "layout.stages=2", "layout.replicas=1", "train.steps=2000", "checkpoint.interval=3"]
    settings += [f"checkpoint.url={url}", f"checkpoint.resume={url}"]

    def invite(run_id: str) -> Path:
        options = [f"--address=127.0.0.1:{port}" for port in free_ports(2)] + ["--site=a", "--site=b"]
        command = [*TESSERA, "invite", "--out", str(tmp_path / run_id), *options, *settings, f"run_id={run_id}"]
        assert "sealed" in subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
        return tmp_path / run_id

    def newest() -> int:
        return max((one.id.commit for one in catalog(Store.open(url)) if one.state is CheckpointState.GOOD), default=0)

    def train_on(sites: list[Site]) -> None:
        until = newest() + 12
        wait_for(lambda: newest() >= until or any(one.driver.poll() for one in sites), "checkpoints", 1.0)
        assert newest() >= until, [one.log.read_text() for one in sites]

    def stop(run_id: str, sites: list[Site]) -> None:
        assert sites[0].run("stop", run_id).returncode == 0
        assert {one.driver.wait(HANGS_S) for one in sites} <= {0, 130}, [one.log.read_text() for one in sites]

    with contextlib.ExitStack() as stack:

        def start(command: list[str], invitation: Path, *numbers: int) -> list[Site]:
            return [stack.enter_context(contextlib.closing(Site(command, invitation, one))) for one in numbers]

        train, invitation = ["train", *settings, "run_id=sites"], invite("sites")
        sites = start(train, invitation, 0, 1)
        train_on(sites)
        stop("sites", sites)

        os.utime(tmp_path / "store" / "runs" / "sites.json", (0, 0))  # the lease has run out
        sites = start(train, invitation, 0, 1)
        train_on(sites)
        sites.pop().close()
        sites += start(train, invitation, 1)
        train_on(sites)
        stop("sites", sites)

        refused = [*TESSERA, "serve", *settings, "run_id=sites", f"mesh.invitation_dir={invitation}"]
        assert "that of the training" in subprocess.run(refused, capture_output=True, text=True, check=False).stderr
        sites = start(["serve", *settings, "run_id=serving"], invite("serving"), 0, 1)
        ask = ["generate", "--run", "serving", "--prompt", "a", "--max-tokens", "4"]
        wait_for(lambda: sites[1].run(*ask).returncode == 0 or any(one.driver.poll() for one in sites), "an answer", 1)
        stop("serving", sites)
