"""Starts a local Ray cluster for one run, inside a separate *cluster process*, so that it can outlive the driver.

`LocalCluster` is the driver's handle, and `main` is the cluster process. That runs in its own session, so Ctrl+C
in the terminal reaches only the driver. It starts Ray, prints `RAY host:port` or an error, and waits for its standard
input to close. The driver writes `end` when it is done. If the driver dies, standard input closes without it: the
cluster then stays until the last participant has ended. Ray's processes do not get a scheduler's signals, so that a run
can write its last checkpoint when all its processes are signalled.

    python -m orchestrator.run.local.local_cluster \\
        '{"dashboard": false, "object_store_mb": 99, "temp": "/tmp/x", "terminal": 2}'
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import psutil

from actors.interface.errors import reason
from actors.shards.priority import NO_MEMORY_MONITOR, NORMAL_PRIORITY, shard_environment
from orchestrator.environment.installation.import_path import ROOT
from orchestrator.run.ending.interrupts import children_shielded
from orchestrator.run.ending.own_process import NO_AUTO_CONNECT
from orchestrator.run.local.forked_workers import can_fork, start_servers, stop_servers, workers_forked
from orchestrator.run.local.ray_privacy import private_api_server, use_loopback
from orchestrator.run.local.ray_without_dashboard import WITHOUT_STATISTICS, driver_settings, only_what_actors_need
from orchestrator.run.local.running_clusters import SOURCES, sources_at
from sharding.devices import WITHOUT_C_COMPILER
from sharding.limits import allowed_cores, available_memory
from sharding.measurement.amd import amd_cards
from sharding.measurement.card_lists import complete_lists, completed_lists
from sharding.measurement.nvidia import find_driver
from sharding.parts import REGISTERED
from sharding.project_parts import ALLOWED

LOOPBACK = "127.0.0.1"
START_TIMEOUT_S = 600.0
"""`ray.init` waits without end if its first workers have started too late."""
EXIT_TIMEOUT_S = 20.0
KEPT_S = 20.0
"""How long a driver waits, before it ends its cluster, for a command that has called `keep_local_cluster`."""
SHUT_DOWN_S = 600.0
"""The least that a cluster without a driver waits for the last checkpoint after SIGTERM, unless it is killed."""
MAX_ERROR_BYTES = 100_000
"""The most bytes of one process's errors that are saved after a failure."""
MAX_TEMP_BYTES = 25
"""Length of the folder for temporary files. Ray makes sockets 78 bytes below it, and macOS allows 103 for a socket."""

DRIVER_ENDED = (
    "tessera: The driver has ended, and the run continues without it. `tessera status` shows the run and "
    "`tessera stop` stops it.\n"
)
ATTACHED_DRIVER = "tessera-attached-driver"
"""The name of the placement group by which a driver or a command keeps a cluster that another has started."""


class LocalCluster:
    """A local Ray cluster, from the driver's side. It listens on 127.0.0.1 only, unless it is given a `host`."""

    def __init__(
        self, dashboard: bool, object_store_mb: int, terminal: int = 2, forks: bool = False, host: str = LOOPBACK
    ) -> None:
        """Start it. Raises RuntimeError with Ray's message if it does not start.

        Args:
            dashboard: start Ray's dashboard, too.
            object_store_mb: size of the object store.
            terminal: file descriptor for what the user must know if the driver dies; by default standard error.
            forks: fork its workers where that is possible, so that a training run starts sooner.
            host: the address of this machine at which further nodes join.
        """
        if host == LOOPBACK:
            use_loopback()
        complete_lists()
        self._temp = make_private_folder()
        self.token = os.environ.get("RAY_AUTH_TOKEN", "")
        options = {"dashboard": dashboard, "object_store_mb": object_store_mb, "temp": self._temp, "terminal": terminal}
        options["forks"] = forks and not dashboard and can_fork()  # the dashboard shows only children of a raylet
        options["host"] = host
        with children_shielded():
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "orchestrator.run.local.local_cluster", json.dumps(options)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,
                pass_fds=[terminal],
                text=True,
                env=cluster_environment(os.environ),
            )
        self.pid = self._process.pid
        """Process that all processes of the cluster descend from."""
        assert self._process.stdout is not None
        try:
            answered, _, _ = select.select([self._process.stdout], [], [], START_TIMEOUT_S)
            line = self._process.stdout.readline().strip() if answered else self._give_up()
        except KeyboardInterrupt:
            self.close()
            raise
        if not line.startswith("RAY "):
            self.close()
            raise RuntimeError(line or "its process ended without a message")
        self.address = line.split()[1]

    def _give_up(self) -> str:
        """Kill all processes of a cluster that does not start; return the message."""
        with contextlib.suppress(psutil.Error):
            cluster_process = psutil.Process(self.pid)
            kill_processes([*cluster_process.children(recursive=True), cluster_process])
        return f"it has not started within {START_TIMEOUT_S:.0f} s. The machine may be too busy"

    def save_errors(self, path: Path) -> None:
        """Append what its processes have written to standard error: their logs are deleted with the cluster."""
        with path.open("ab") as file:
            for log in sorted(Path(self._temp).glob("r/session_2*/logs/worker-*.err")):
                with log.open("rb") as errors:
                    errors.seek(max(0, log.stat().st_size - MAX_ERROR_BYTES))
                    if text := errors.read(MAX_ERROR_BYTES):
                        file.write(f"\n{log.name}:\n".encode() + text)

    def close(self) -> None:
        """Stop the cluster; returns when its processes have ended."""
        with contextlib.suppress(OSError, ValueError):
            assert self._process.stdin is not None
            self._process.stdin.write("end\n")
            self._process.stdin.close()
        try:
            self._process.wait(EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        if self._process.stdout is not None:
            self._process.stdout.close()
        shutil.rmtree(self._temp, ignore_errors=True)


def make_private_folder() -> str:
    """Create a folder for Ray, in /tmp if TMPDIR is too long for the path of a socket. Raises RuntimeError."""
    reason = "its path is too long for a socket"
    for parent in dict.fromkeys((os.environ.get("TMPDIR") or "/tmp", "/tmp")):
        if len(os.fsencode(os.path.abspath(parent))) <= MAX_TEMP_BYTES:
            try:
                return tempfile.mkdtemp(prefix="ts-", dir=os.path.abspath(parent))
            except OSError as error:
                reason = error.strerror or str(error)
    raise RuntimeError(
        f"No folder for its temporary files ({reason}). Set TMPDIR to one of at most {MAX_TEMP_BYTES} characters"
    )


def worker_python_path() -> str:
    """Return the PYTHONPATH with which Ray's workers find this project."""
    return os.pathsep.join(part for part in (str(ROOT), os.environ.get("PYTHONPATH", "")) if part)


def has_this_project(address: str) -> bool:
    """Whether a `LocalCluster` of these sources is at an address.

    Its workers need no runtime environment, with which each of them would start Python and import Ray twice.
    """
    return sources_at(address) == worker_python_path()


def keep_local_cluster(address: str) -> None:
    """Keep a `LocalCluster` alive while this process is connected; only for `KEPT_S` if its own driver lives.

    It would end with its last participant, and Ray ends any process that calls a cluster which is gone.
    """
    from ray.util import placement_group

    if sources_at(address) is not None:
        placement_group([{"CPU": 0.001}], name=f"{ATTACHED_DRIVER}-{os.getpid()}")  # Ray removes it with its creator


def wait_while_kept() -> None:
    """Wait, for `KEPT_S` at most, until no process keeps the cluster to which this one is connected."""
    import ray

    if not ray.is_initialized():  # the connection was interrupted, and a call would start another cluster
        return
    deadline = time.monotonic() + KEPT_S
    with contextlib.suppress(ray.exceptions.RayError):
        while _is_kept() and time.monotonic() < deadline:
            time.sleep(0.1)


def _is_kept() -> bool:
    from ray.util import placement_group_table

    groups = placement_group_table().values()
    return any(group["name"].startswith(ATTACHED_DRIVER) and group["state"] != "REMOVED" for group in groups)


def worker_environment() -> dict[str, str]:
    """Return the variables that Ray's workers need, in any cluster."""
    return {"PYTHONPATH": worker_python_path(), **NORMAL_PRIORITY, **parts_environment()}


def parts_environment() -> dict[str, str]:
    """Return the variables with which workers find the custom parts that are not installed."""
    return {name: os.environ[name] for name in (REGISTERED, ALLOWED) if name in os.environ}


def cluster_environment(inherited: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a cluster: plain logs, no usage statistics, little memory for allocator arenas."""
    return {
        **NO_MEMORY_MONITOR,
        **WITHOUT_C_COMPILER,
        **inherited,
        **completed_lists(inherited),
        **worker_environment(),
        **shard_environment(),
        **NO_AUTO_CONNECT,
        SOURCES: worker_python_path(),
        "RAY_DEDUP_LOGS": "0",
        "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
        "RAY_USAGE_STATS_ENABLED": "0",
        "MALLOC_ARENA_MAX": "2",
    }


def gpu_count() -> int | None:
    """Return the number of GPUs that shards can reserve, or None where Ray counts them correctly."""
    if sys.platform == "darwin":
        return 0
    if amd := amd_cards():
        return len(amd)
    driver = find_driver()
    if driver is not None and driver.slices:  # Ray counts only whole GPUs, not MIG slices
        return len(driver.visible_cards())
    return None


def node_resources() -> dict[str, int | None]:
    """Return what this machine offers to Ray, as arguments of `ray.init`. Ray itself misses a job's limits."""
    cpus = int(os.environ.get("SLURM_CPUS_ON_NODE") or allowed_cores())  # not every cluster enforces its shares
    return {"num_cpus": cpus, "num_gpus": gpu_count(), "_memory": available_memory()}


def main() -> None:
    """Own a Ray cluster until standard input closes, and longer if the driver has died."""
    options: dict[str, Any] = json.loads(sys.argv[1])
    if not options["dashboard"]:
        os.environ.update(WITHOUT_STATISTICS | dict(os.environ))  # the fork servers read them when they import Ray
    servers = start_servers(options["temp"]) if options.get("forks") else None
    import ray

    terminated = threading.Event()
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        parts = _agent_on_a_free_port() if options["dashboard"] else only_what_actors_need()
        workers = workers_forked(options["temp"]) if servers else contextlib.nullcontext()
        with private_api_server(Path(options["temp"], "home")), parts, workers:
            ray.init(
                address="local",  # a job may have inherited RAY_ADDRESS
                include_dashboard=options["dashboard"],
                object_store_memory=options["object_store_mb"] << 20,
                _temp_dir=os.path.join(options["temp"], "r"),  # Ray opens it to all users, but not its parent
                _node_ip_address=options.get("host", LOOPBACK),
                _system_config=None if options["dashboard"] else driver_settings(),
                configure_logging=True,
                logging_level=logging.WARNING,
                log_to_driver=False,
                **node_resources(),
            )
    except Exception as error:  # whatever Ray raises is reported to the driver
        sys.stdout.write(f"{reason(error)}\n")
        sys.stdout.flush()
        return
    address = ray.get_runtime_context().gcs_address
    if options["dashboard"]:  # without this file of `ray start`, a job gets any cluster that runs on this machine
        Path(options["temp"], "r", "ray_current_cluster").write_text(address)
    sys.stdout.write(f"RAY {address}\n")
    sys.stdout.flush()
    node = leave_cluster()
    _note_sigterm(terminated)
    if sys.stdin.readline().strip() != "end":  # the driver has died or detached, and its participants go on
        with contextlib.suppress(OSError):  # the terminal may be closed
            os.write(options["terminal"], DRIVER_ENDED.encode())
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        ray.init(address, logging_level=logging.WARNING, log_to_driver=False)
        _note_sigterm(terminated)
        _wait_for_participants(terminated)
        shutil.rmtree(options["temp"], ignore_errors=True)
        ray.shutdown()
    started = ray_processes(options["temp"])
    node.kill_all_processes(check_alive=False, allow_graceful=False)
    kill_processes(started)
    if servers is not None:
        stop_servers(servers)


def _agent_on_a_free_port() -> contextlib.AbstractContextManager[object]:
    """Patch Ray to give its job agent a free port. Another Ray on this machine may have the usual, fixed one."""
    from ray._private import parameter

    return mock.patch.object(parameter, "RayParams", partial(parameter.RayParams, dashboard_agent_listen_port=0))


def ray_processes(temp: str) -> list[psutil.Process]:
    """Return the processes of the Ray node that this process has started in the folder `temp`, with their workers."""
    processes = []
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.Error):
            if any(temp in word for word in child.cmdline()):
                processes += [child, *child.children(recursive=True)]
    return processes


def kill_processes(processes: list[psutil.Process]) -> None:
    """Kill processes that SIGTERM does not reach."""
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.kill()


def _note_sigterm(terminated: threading.Event) -> None:
    """Let SIGTERM only set an event. Ray replaces the handler when it connects, and removes it when it disconnects."""
    signal.signal(signal.SIGTERM, lambda *_: terminated.set())
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


def leave_cluster() -> Any:
    """Disconnect from the cluster without ending it, and return Ray's head node. A connected process keeps polling."""
    from ray._private import worker

    node = worker._global_node
    worker._global_node = None
    worker.shutdown()
    return node


def _wait_for_participants(terminated: threading.Event) -> None:
    """Return when neither a participant nor a process that keeps the cluster is left.

    SIGTERM ends the participants as it would end a driver, and they then have the time that their stages need.
    """
    import ray
    from ray.util import list_named_actors

    deadline = math.inf
    while time.monotonic() < deadline:
        time.sleep(0.5)
        with contextlib.suppress(ray.exceptions.RayError, ValueError):  # an actor has ended since it was listed
            named = list_named_actors(all_namespaces=True)
            names = [actor["name"] for actor in named if actor["namespace"] == "tessera"]
            if not names and (terminated.is_set() or not _is_kept()):
                return
            if terminated.is_set() and deadline == math.inf:
                actors = [ray.get_actor(name, "tessera") for name in names if "/shard-" not in name]
                calls = [actor.shut_down.remote("its Ray cluster was asked to end (SIGTERM)") for actor in actors]
                asked_at = time.monotonic()
                deadline = asked_at + SHUT_DOWN_S
                for call in calls:
                    with contextlib.suppress(ray.exceptions.RayError):  # it has ended, or does not answer
                        seconds = ray.get(call, timeout=max(0.1, asked_at + EXIT_TIMEOUT_S - time.monotonic()))
                        deadline = max(deadline, asked_at + seconds)


if __name__ == "__main__":
    main()
