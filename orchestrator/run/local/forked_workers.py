"""Lets a local Ray fork its workers, so that all processes of a machine import their libraries only once.

There are two servers, because control processes stay without torch. Both import while Ray starts.

One server forks the *control* processes, such as MeshActors, and the other the shards. `local_cluster.py` starts them,
and patches Ray's worker command to go through `fork_client.py`.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from typing import Any
from unittest import mock

from actors.shards.forking import FORKS_SHARDS, huge_page_environment
from orchestrator.run.local import fork_client, fork_server
from sharding.measurement.amd import amd_cards
from sharding.measurement.nvidia import find_driver

CONTROL_MODULES = (
    *("ray._private.workers.default_worker", "ray.dag", "ray.experimental.channel", "ray.util.metrics"),
    *("actors.participant.mesh_actor", "actors.participant.process", "actors.shards.process"),
    *("orchestrator.run.participants.report", "orchestrator.data.samples.source"),  # a participant's spec names them
)
SHARD_MODULES = ("sharding.engine.engine", "torch.distributed.checkpoint")
WORKER_COMMAND = "--python_worker_command="
STOP_TIMEOUT_S = 2.0
IMPORT_TIMEOUT_S = 600
"""How long Ray waits for a worker, instead of its usual minute. A server may still be importing."""


def can_fork() -> bool:
    """Whether forks are safe here. Neither the libraries of macOS nor the drivers of GPUs work in them."""
    has_flags = sys.flags.no_site or sys.flags.no_user_site  # Ray would put them before the file of a worker
    return sys.platform == "linux" and not has_flags and find_driver() is None and not amd_cards()


def start_servers(folder: str) -> subprocess.Popen[bytes]:
    """Start both servers with sockets in a private folder. They and their forks end when this process does."""
    os.environ[FORKS_SHARDS] = f"{fork_client.KIND}={fork_client.SHARD}"
    os.environ.setdefault("RAY_worker_register_timeout_seconds", str(IMPORT_TIMEOUT_S))
    control, shard = (
        fork_server.listen(os.path.join(folder, name)) for name in (fork_client.CONTROL, fork_client.SHARD)
    )
    with control, shard:
        sockets = [control.fileno(), shard.fileno()]
        command = [sys.executable, "-P", "-m", __name__, *map(str, sockets), fork_server.TITLE_ROOM]
        # Libraries read these variables when they are loaded, which is before a fork gets its own.
        environment = {"OMP_NUM_THREADS": "1", **huge_page_environment(), **os.environ}
        return subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=sockets,
            env=environment,
            process_group=0,
        )


def stop_servers(servers: subprocess.Popen[bytes]) -> None:
    """End the servers and their forks. A server that still imports has no forks, and is killed."""
    try:
        servers.communicate(timeout=STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        os.killpg(servers.pid, signal.SIGKILL)
        servers.wait()


@contextlib.contextmanager
def workers_forked(folder: str) -> Iterator[None]:
    """Patch Ray, so that a raylet which starts inside the block gets its workers from the servers in `folder`."""
    from ray._private import services

    start_process = services.start_ray_process
    usual = f"{WORKER_COMMAND}{subprocess.list2cmdline([sys.executable])} "
    forked = f"{usual}-I -S {shlex.join([fork_client.__file__, folder])} "

    def start(command: list[str], *arguments: Any, **options: Any) -> Any:
        return start_process([word.replace(usual, forked) for word in command], *arguments, **options)

    with mock.patch.object(services, "start_ray_process", start):
        yield


def preload_shard() -> None:
    """Import what a shard needs to train on the CPU."""
    fork_server.preload(SHARD_MODULES)
    from sharding.engine.process_group import import_deepspeed

    import_deepspeed("cpu")


def main() -> None:
    """Fork into the two servers, and serve. In a forked worker, `serve` returns and the worker's file is run."""
    control, shard = (socket.socket(fileno=int(number)) for number in sys.argv[1:3])
    fork_server.preload(CONTROL_MODULES)
    own, other = (control, shard) if os.fork() else (shard, control)
    other.close()
    if own is shard:
        preload_shard()
    if (request := fork_server.serve(own)) is None:
        if own is control:
            os.wait()
        os._exit(0)  # unloading the libraries would take a second
    fork_server.run_file(request)


if __name__ == "__main__":
    main()
