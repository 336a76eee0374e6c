"""One Ray cluster for the system tests of a file. Commands run as a user would run them."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
import pytest

from benchmarks.testbed.cluster import BenchCluster
from orchestrator.run.local.local_cluster import LocalCluster
from orchestrator.run.local.ray_privacy import use_token
from orchestrator.run.local.ray_without_dashboard import WITHOUT_STATISTICS
from tests.system.fork_server import ADDRESS, COMMANDS, FORKED, fork_server
from tests.system.ray_watch import failing_without, ray_servers

signal.signal(signal.SIGINT, signal.default_int_handler)
"""A background job of a shell ignores SIGINT, and so would every command that these tests start."""
ROOT = Path(__file__).resolve().parents[2]
STARTUP = Path(__file__).parent / "startup"
"""Has the sitecustomize.py of all processes."""
SMALL = [
    "model.hidden_size=32",
    "model.num_layers=4",
    "model.num_heads=4",
    "model.num_kv_heads=2",
    "model.intermediate_size=48",
    "train.num_microbatches=4",
    "train.microbatch_size=4",
    "train.seq_len=16",
    "train.validate_every=3",
    "train.validation_microbatches=2",
    "layout.max_model_share=1.0",
    "telemetry.wandb=disabled",
    "telemetry.progress=lines",
]
"""A model that trains in seconds."""
PACED = ["emulate.allow=true", "emulate.tokens_per_s=300"]
"""For runs that train while a test does something else, so that they leave the cores to it."""
HANGS_S = 1200.0
"""What takes longer hangs. Nothing that works takes as long, however busy the machine is."""


@dataclass
class Cluster:
    """A running Ray cluster and its runs."""

    address: str
    output: Path
    root_pid: int
    """Process that all actors descend from."""
    started: list[subprocess.Popen[str]] = field(default_factory=list)
    servers: list[psutil.Process] = field(default_factory=list)
    """Ray's own processes. A test fails when one of them ends."""

    def command(self, name: str, *settings: str, run_id: str, forked: bool = False) -> list[str]:
        """Return the command line of a run on this cluster. A fork needs no imports."""
        where = [f"ray.address={self.address}", f"telemetry.output={self.output}", f"run_id={run_id}"]
        python = FORKED if forked else [sys.executable]
        return [*python, "-m", "orchestrator", name, *SMALL, *where, *settings]

    @property
    def bench(self) -> BenchCluster:
        """The same cluster, as benchmarks use it."""
        return BenchCluster(self.address, self.root_pid, self.output, FORKED)

    def reference(self, *settings: str, run_id: str) -> dict[str, Any]:
        """Return the report of `tessera reference`."""
        code, output = self.run("reference", *settings, run_id=run_id)
        assert code == 0, output
        return self.report(f"{run_id}-reference")

    def start(self, name: str, *settings: str, run_id: str, forked: bool = True) -> subprocess.Popen[str]:
        """Start a run in the background."""
        process = subprocess.Popen(
            self.command(name, *settings, run_id=run_id, forked=forked),
            cwd=ROOT,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        self.started.append(process)
        return process

    def run(self, name: str, *settings: str, run_id: str) -> tuple[int, str]:
        """Run to the end; return exit code and what was printed."""
        process = self.start(name, *settings, run_id=run_id)
        output, _ = process.communicate(timeout=HANGS_S)
        return process.returncode, output

    def end_commands(self) -> None:
        """End the commands that still run."""
        for process in self.started:
            if process.poll() is None:
                process.kill()
            process.wait()
            if process.stdout is not None:
                process.stdout.close()

    def processes(self, word: str) -> list[int]:
        """Return the cluster's processes whose command line begins with `word`."""
        found = []
        for process in psutil.Process(self.root_pid).children(recursive=True):
            try:
                if " ".join(process.cmdline()).startswith(word):
                    found.append(process.pid)
            except psutil.Error:
                continue
        return found

    def report(self, run_id: str) -> dict[str, Any]:
        """Return the report of a run."""
        report: dict[str, Any] = json.loads((self.output / run_id / "report.json").read_text())
        return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None]:
    """A test fails as soon as the Ray of one of its fixtures has died, whatever it waits for."""
    with failing_without([one for fixture in item.funcargs.values() for one in getattr(fixture, "servers", ())]):
        return (yield)


def wait_for(
    condition: Callable[[], bool], what: str, every: float = 0.1, *, of: subprocess.Popen[str] | None = None
) -> None:
    """Check a condition every `every` seconds; fail after `HANGS_S`, or when the command `of` has ended without it."""
    end = time.monotonic() + HANGS_S
    while True:
        has_ended = of is not None and of.poll() is not None
        if condition():
            return
        if of is not None and has_ended:
            output = of.communicate(timeout=HANGS_S)[0] if of.stdout and not of.stdout.closed else ""
            pytest.fail(f"the command has ended with code {of.returncode} before {what}:\n{output}")
        assert time.monotonic() < end, f"waited {HANGS_S:.0f} s for {what}"
        time.sleep(every)


def committed_steps(output: Path, run_id: str) -> list[dict[str, Any]]:
    """Return the records of a run's committed steps so far."""
    journal = output / run_id / "metrics.jsonl"
    lines = journal.read_text().split("\n")[:-1] if journal.exists() else []  # the last line may be incomplete
    return [json.loads(line) for line in lines]


def committed(output: Path, run_id: str) -> int:
    """Return how many steps of a run are committed so far."""
    journal = output / run_id / "metrics.jsonl"
    return journal.read_text().count("\n") if journal.exists() else 0


@pytest.fixture(scope="package", autouse=True)
def forks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Workers of the clusters that start from now on are forked. They have imported DeepSpeed for the CPU."""
    use_token()
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        environment.setenv("PYTHONPATH", str(STARTUP), prepend=os.pathsep if os.environ.get("PYTHONPATH") else None)
        environment.setenv("CUDA_VISIBLE_DEVICES", "")
        for name, value in WITHOUT_STATISTICS.items():
            environment.setenv(name, value)
        with fork_server() as address:
            environment.setenv(ADDRESS, address)
            yield


@pytest.fixture
def forking(forks: None) -> dict[str, str]:
    """The variables with which all commands and workers of a club's member are forked.

    Two thirds of a journey's processor time are imports otherwise. upgrade.py also starts a member without it.
    """
    kept = {name: os.environ[name] for name in (ADDRESS, "RAY_AUTH_MODE", "RAY_AUTH_TOKEN")}
    return kept | {COMMANDS: "1", "PYTHONPATH": f"{STARTUP}{os.pathsep}{ROOT}"}


@pytest.fixture
def no_forks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clusters of a test start their workers in the usual way."""
    for name in (ADDRESS, *WITHOUT_STATISTICS):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(scope="module")
def cluster(forks: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    local = LocalCluster(dashboard=False, object_store_mb=128)
    running = Cluster(local.address, tmp_path_factory.mktemp("out"), os.getpid(), servers=ray_servers(local.pid))
    try:
        yield running
    finally:
        running.end_commands()
        local.close()
