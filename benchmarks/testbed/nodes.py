"""A Ray cluster of several raylets on loopback, whose nodes can die, freeze, drain and join. It needs Linux.

    with ray_nodes(folder) as cluster:
        first, second = cluster.add(), cluster.add()
        subprocess.Popen([..., f"ray.address={cluster.address}"], env=cluster.environment)
        first.kill()

Ray's health checks keep their defaults. Workers are forked if the tests' fork server runs (the fixture `forks`).
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from actors.shards.priority import NO_MEMORY_MONITOR
from benchmarks.testbed.node_process import CLUSTER_TIMERS, LOOPBACK
from orchestrator.open_run.demo.machines import free_ports
from orchestrator.run.local.local_cluster import make_private_folder, worker_python_path
from orchestrator.run.local.ray_privacy import private_environment, use_token
from orchestrator.run.local.ray_without_dashboard import WITHOUT_STATISTICS

START_TIMEOUT_S = 300.0
END_TIMEOUT_S = 60.0
FORK_SERVER = "TESSERA_FORK_SERVER"
"""The variable with the socket of `tests/system/fork_server.py`."""
_COMMON_OPTIONS = (
    "--block",
    f"--node-ip-address={LOOPBACK}",
    f"--object-store-memory={80 << 20}",
    # The nodes share one address, so the kernel chooses their ports.
    "--min-worker-port=0",
    "--max-worker-port=0",
    "--dashboard-agent-listen-port=0",
)
_MOUNT_PAIRS = 'while [ "$1" != -- ]; do mount --bind "$1" "$2" || exit; shift 2; done; shift; exec "$@"'


class Node:
    """One `ray start --block`, with all that it starts."""

    def __init__(self, node_id: str, disk: Path, command: list[str], environment: dict[str, str], cluster: RayNodes):
        self.id = node_id
        """Ray's id of the node, in hexadecimal."""
        self.disk = disk
        """Has the node's home, its state directory and its private folders."""
        self.log = disk / f"ray-start-{node_id[:8]}.log"
        self._cluster = cluster
        self._fork_server = environment.get(FORK_SERVER)
        with self.log.open("wb") as log:
            # Linux divides the processors among sessions, so each node gets its share.
            self._keeper = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=environment["HOME"],
                env=environment,
                start_new_session=True,
            )
        assert self._keeper.stdout is not None
        with self._keeper.stdout as lines:
            pid = lines.readline()
        if not pid:
            self.kill()
            raise RuntimeError(f"A node has not started:\n{self.log.read_text()}")
        self._ray_start = psutil.Process(int(pid))

    @property
    def is_running(self) -> bool:
        """Whether `ray start` has not ended. A frozen node counts as running."""
        with contextlib.suppress(psutil.NoSuchProcess):
            return self._ray_start.is_running() and self._ray_start.status() != psutil.STATUS_ZOMBIE
        return False

    @property
    def has_started(self) -> bool:
        """Whether the node has joined the cluster."""
        return "Ray runtime started" in self.log.read_text()

    def wait_until_started(self) -> None:
        """Return when the node has joined the cluster. Raises RuntimeError with its log if it does not."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while not self.has_started:
            if not self.is_running or time.monotonic() > deadline:
                raise RuntimeError(f"A node has not started:\n{self.log.read_text()}")
            time.sleep(0.05)

    def path(self, private: str | Path) -> Path:
        """Return where this process finds what the node has at a path in one of its private folders."""
        return _on_disk(self.disk, Path(private))

    def processes(self) -> list[psutil.Process]:
        """Return the node's processes, with the forks that run in the place of its workers."""
        if self._keeper.poll() is not None:
            return []
        found = psutil.Process(self._keeper.pid).children(recursive=True)
        if not self._fork_server:
            return found
        for client in list(found):
            with contextlib.suppress(OSError, ValueError, psutil.NoSuchProcess):  # it has no fork
                note = Path(f"{self._fork_server}-{client.pid}")
                fork = psutil.Process(int(note.read_text()))
                if fork.create_time() >= client.create_time():  # otherwise an earlier process had the client's id
                    found += [fork, *fork.children(recursive=True)]
        return found

    def kill(self) -> None:
        """Send SIGKILL to all its processes, and return when they have ended."""
        self._signal(signal.SIGSTOP)  # no process may see another's end, and report it
        self._signal(signal.SIGKILL)
        assert self._keeper.stdin is not None
        self._keeper.stdin.close()
        self._keeper.wait(END_TIMEOUT_S)

    def freeze(self) -> None:
        """Send SIGSTOP to all its processes. The node falls silent, and closes no connection."""
        self._signal(signal.SIGSTOP)
        self._signal(signal.SIGSTOP)  # for a process that was born meanwhile

    def thaw(self) -> None:
        """Send SIGCONT to all its processes."""
        self._signal(signal.SIGCONT)

    def terminate(self) -> None:
        """Send SIGTERM to `ray start` alone, as Kubernetes does when it deletes a pod."""
        self._ray_start.terminate()

    def drain(self, deadline_s: float) -> None:
        """Announce a preemption with `ray drain-node`. Ray does not kill the node at the deadline: call `kill`."""
        command = [
            self._cluster.python,
            "-m",
            "ray.scripts.scripts",
            "drain-node",
            f"--address={self._cluster.address}",
        ]
        command += [f"--node-id={self.id}", "--reason=DRAIN_NODE_REASON_PREEMPTION", "--reason-message=preemption"]
        command += [f"--deadline-remaining-seconds={round(deadline_s)}"]
        subprocess.run(command, env=self._cluster.environment, check=True, timeout=START_TIMEOUT_S)

    def _signal(self, number: signal.Signals) -> None:
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)


class RayNodes:
    """A head, and the nodes that have joined it. `ray_nodes` makes one."""

    head: Node

    def __init__(
        self,
        folder: Path,
        temp: Path,
        dashboard: bool,
        private: list[Path],
        variables: Mapping[str, str],
        autoscaling: Mapping[str, Any] | None = None,
        python: str = sys.executable,
    ):
        self.python = python
        """Runs the nodes. A driver needs the same version."""
        self._folder = folder
        self._temp = temp
        self._dashboard = dashboard
        self._private = private
        self._autoscaling = autoscaling
        self._port, self._dashboard_port, self._client_port = free_ports(3)
        self._started: list[Node] = []
        self._lock = threading.Lock()
        inherited = {name: value for name, value in os.environ.items() if name not in (*CLUSTER_TIMERS, "RAY_ADDRESS")}
        quiet = {name: value for name, value in WITHOUT_STATISTICS.items() if name not in CLUSTER_TIMERS}
        self._variables = {
            **NO_MEMORY_MONITOR,
            **({} if dashboard else quiet),
            **inherited,
            "PYTHONPATH": worker_python_path(),
            "PYTHONUNBUFFERED": "1",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # see `use_loopback`
            **variables,
        }
        self.address = f"{LOOPBACK}:{self._port}"
        """For `ray.address` and `ray.init`. It stays the same for a new head."""
        self.url = f"http://{LOOPBACK}:{self._dashboard_port}" if dashboard else ""
        """For `ray job submit --address`."""
        self.environment = self._environment(folder / "head") | {"RAY_TMPDIR": str(temp)}
        """The whole environment for a command that runs on the head."""

    @property
    def nodes(self) -> list[Node]:
        """The worker nodes that are running, oldest first."""
        return [node for node in self._started if node is not self.head and node.is_running]

    def add(
        self,
        cpus: int = 1,
        resources: Mapping[str, float] | None = None,
        labels: Mapping[str, str] | None = None,
        *,
        gpus: int = 0,
        disk_of: Node | None = None,
        wait: bool = True,
    ) -> Node:
        """Start a worker node.

        Args:
            cpus: the CPUs that it offers.
            resources: the custom resources that it offers.
            labels: its labels.
            gpus: the GPUs that it offers. They are only declared.
            disk_of: an earlier node, whose home and private folders it gets.
            wait: return only when it has joined.
        """
        options = [f"--address={self.address}", f"--num-cpus={cpus}", f"--num-gpus={gpus}"]
        if resources:
            options.append(f"--resources={json.dumps(dict(resources))}")
        if labels:
            options.append("--labels=" + ",".join(f"{name}={value}" for name, value in labels.items()))
        with self._lock:
            name = str(len(self._started))
            disk = disk_of.disk if disk_of else self._folder / f"node-{name}"
            node = self._start(disk, [*options, f"--temp-dir={self._temp / name}"], self._own_mounts(disk))
        if wait:
            node.wait_until_started()
        return node

    def kill_head(self) -> None:
        """Send SIGKILL to all processes of the head, which include the drivers of jobs."""
        self.head.kill()

    def start_head(self, cpus: int = 0) -> None:
        """Start a head with the address and the disk of the last one.

        It begins a new cluster, which the old nodes cannot join. They are killed; `add(disk_of=...)` brings them back.
        """
        self.close()
        options = ["--head", f"--port={self._port}", f"--num-cpus={cpus}", "--num-gpus=0"]
        options += [f"--include-dashboard={str(self._dashboard).lower()}", f"--dashboard-port={self._dashboard_port}"]
        options += [f"--ray-client-server-port={self._client_port}", f"--temp-dir={self._temp / 'ray'}"]
        if self._autoscaling is not None:
            self._folder.mkdir(parents=True, exist_ok=True)
            provider = {**self._autoscaling["provider"], "gcs_address": self.address}
            (path := self._folder / "autoscaling.yaml").write_text(
                json.dumps({**self._autoscaling, "provider": provider})
            )
            options.append(f"--autoscaling-config={path}")
        with self._lock:
            self.head = self._start(self._folder / "head", options, [])
        self.head.wait_until_started()

    def close(self) -> None:
        """Kill all nodes and the head."""
        with contextlib.ExitStack() as stack:
            for node in self._started:
                stack.callback(node.kill)

    def _environment(self, disk: Path) -> dict[str, str]:
        return {**self._variables, **private_environment(disk / "home"), "XDG_STATE_HOME": str(disk / "state")}

    def _own_mounts(self, disk: Path) -> list[str]:
        """Return the beginning of a command that finds the private folders on this disk."""
        if not self._private:
            return []
        pairs = []
        for path in self._private:
            path.mkdir(parents=True, exist_ok=True)
            _on_disk(disk, path).mkdir(parents=True, exist_ok=True)
            pairs += [str(_on_disk(disk, path)), str(path)]
        as_root = ["--map-root-user"] if os.geteuid() else []
        return ["unshare", "--mount", *as_root, "sh", "-c", _MOUNT_PAIRS, "sh", *pairs, "--"]

    def _start(self, disk: Path, options: list[str], prefix: list[str]) -> Node:
        node_id = secrets.token_hex(28)
        environment = self._environment(disk)
        environment |= {"RAY_TMPDIR": str(self._temp), "RAY_OVERRIDE_NODE_ID_FOR_TESTING": node_id}
        command = [*prefix, self.python, "-m", "benchmarks.testbed.node_process", "keep", *_COMMON_OPTIONS, *options]
        self._started.append(Node(node_id, disk, command, environment, self))
        return self._started[-1]


def _on_disk(disk: Path, private: Path) -> Path:
    return disk / "private" / private.resolve().relative_to("/")


@contextlib.contextmanager
def ray_nodes(
    folder: str | Path,
    dashboard: bool = False,
    private: Sequence[str | Path] = (),
    variables: Mapping[str, str] | None = None,
    autoscaling: Mapping[str, Any] | None = None,
    head_cpus: int = 0,
    python: str = sys.executable,
) -> Iterator[RayNodes]:
    """Start a head. All nodes end with the block, and also if this process is killed.

    Args:
        folder: gets each node's disk, and at the end Ray's logs.
        dashboard: start the job server, too.
        private: folders of which each worker node has its own, empty at first. The head sees the real ones. This needs
            root, or else user namespaces and no fork server.
        variables: further environment variables of all nodes, such as Ray's settings.
        autoscaling: a cluster file with Ray's fake provider. It needs `dashboard`, and RAY_FAKE_CLUSTER in `variables`.
        head_cpus: the CPUs that the head offers.
        python: the interpreter of all nodes. It needs Ray and psutil.
    """
    folder = Path(folder).resolve()
    paths = [Path(path).resolve() for path in private]
    if hiding := [path for path in paths if folder.is_relative_to(path)]:
        raise ValueError(f"The nodes' disks are in {folder}, so {hiding[0]} cannot be private.")
    use_token()
    temp = Path(make_private_folder())  # the paths of Ray's sockets must be short
    cluster = RayNodes(folder, temp, dashboard, paths, variables or {}, autoscaling, python)
    try:
        cluster.start_head(head_cpus)
        yield cluster
    finally:
        cluster.close()
        for logs in temp.glob("*/session_2*/logs"):
            shutil.move(logs, folder / "ray-logs" / temp.name / logs.parent.relative_to(temp))
        shutil.rmtree(temp, ignore_errors=True)
