"""Starts Python processes as forks of one that has imported Ray, torch, DeepSpeed and this project.

A new shard needs four seconds of a core for these imports, and the system tests start over a hundred actors. A fork is
a process like any other: it has its own id, and can be killed and stopped. `startup/sitecustomize.py` hands a process
over to this server, and waits in its place. test_installed.py and test_ray_job.py start all processes in the usual way.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.system.startup.without_linux import hide_if_asked

ADDRESS = "TESSERA_FORK_SERVER"
"""Environment variable with the path of the socket. Ray's workers are forked if they have it."""
NO_CARDS = "TESSERA_NO_CARDS"
"""Environment variable with a path. Once that file exists, new shards compute on the CPU whatever Ray gives them."""
FORKED = (sys.executable, "-X", "forked")
"""Begins the command line of any other process that is to be forked."""
MODULES = (
    *("ray._private.workers.default_worker", "ray.dag", "ray.experimental.channel", "ray.util.metrics"),
    *("actors.participant.mesh_actor", "actors.shards.shard_actor", "orchestrator.cli.main"),
    *("sharding.engine.engine", "torch.distributed.checkpoint", "tests.sharding.support.audit"),
)
READY = b"ready\n"
TITLE_ROOM = " " * 200
"""Ray writes the name of an actor over the command line of its process."""


@contextlib.contextmanager
def fork_server() -> Iterator[str]:
    """Run a server with this process's environment; yield the path of its socket. Its forks end with it."""
    with tempfile.TemporaryDirectory(prefix="tf-", dir="/tmp") as folder, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path := f"{folder}/socket")
        listener.listen(64)
        command = [sys.executable, "-m", __name__, str(listener.fileno()), TITLE_ROOM]
        root = Path(__file__).resolve().parents[2]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, cwd=root, pass_fds=[listener.fileno()], **pipes) as server:
            listener.close()
            assert server.stdout is not None
            # Ray gives up a worker after a minute, and the imports may take longer on a busy machine.
            assert READY in server.stdout, "the fork server has ended"
            yield path


def serve(listener: socket.socket) -> dict[str, Any] | None:
    """Fork for each request until standard input closes. Return the request in the fork, and None in the server."""
    waiting: dict[int, socket.socket] = {}
    while True:
        readable, _, _ = select.select([sys.stdin, listener, *waiting.values()], [], [], 0.05)
        for pid, client in list(waiting.items()):
            _look_after(pid, client, waiting, kill=client in readable or sys.stdin in readable)
        if sys.stdin in readable:
            return None
        if listener not in readable:
            continue
        client, _ = listener.accept()
        _, streams, _, _ = socket.recv_fds(client, 1, 3)
        with client.makefile("rb") as lines:
            request = lines.readline()
        complete = request.endswith(b"\n")  # else its process was killed
        if complete and (pid := os.fork()) == 0:
            for number, stream in enumerate(streams):
                os.dup2(stream, number)
            for one in (*streams, *(other.detach() for other in (listener, client, *waiting.values()))):
                os.close(one)
            return dict(json.loads(request))
        for stream in streams:
            os.close(stream)
        if complete:
            waiting[pid] = client
        else:
            client.close()


def _look_after(pid: int, client: socket.socket, waiting: dict[int, socket.socket], *, kill: bool) -> None:
    """Send a fork's exit code to its client if it has ended. `kill`: kill it first, because the client has gone."""
    if kill:
        os.kill(pid, signal.SIGKILL)
    ended, status = os.waitpid(pid, 0 if kill else os.WNOHANG)
    if ended:
        with waiting.pop(pid), contextlib.suppress(OSError):
            client.sendall(str(os.waitstatus_to_exitcode(status)).encode())


def become(request: dict[str, Any]) -> None:
    """Do what Python would do with the command line of a request: run a module, a text or a file."""
    os.setpgrp()
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["environment"])
    hide_if_asked()
    if no_cards := os.environ.get(NO_CARDS):
        engine = sys.modules["sharding.engine.engine"]
        choose = engine.choose_device
        engine.choose_device = lambda kind: "cpu" if os.path.exists(no_cards) else choose(kind)
    first, *others = request["arguments"]
    sys.argv = others if first in ("-m", "-c") else [first, *others]
    if first == "-m":
        runpy.run_module(others[0], run_name="__main__", alter_sys=True)
    elif first == "-c":
        exec(others[0], {"__name__": "__main__"})
    else:
        runpy.run_path(first, run_name="__main__")


def main() -> None:
    """Import everything, and serve."""
    gc.disable()
    for module in MODULES:
        with contextlib.suppress(ModuleNotFoundError):  # of another version of Ray
            importlib.import_module(module)
    importlib.import_module("sharding.engine.process_group").import_deepspeed("cpu")
    gc.freeze()
    gc.enable()
    sys.stdout.flush()
    os.write(1, b"\n" + READY)
    if (request := serve(socket.socket(fileno=int(sys.argv[1])))) is not None:
        with importlib.import_module("tests.sharding.support.audit").recording():
            become(request)


if __name__ == "__main__":
    main()
