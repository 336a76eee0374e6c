"""One fork server for the Ray clusters and the commands of the system tests, which start over a hundred actors.

`startup/sitecustomize.py` hands a process over to it. Tests with the fixture `no_forks` start all as users would.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import importlib
import os
import runpy
import socket
import subprocess
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from orchestrator.run.local.fork_server import TITLE_ROOM, listen, preload, serve
from orchestrator.run.local.forked_workers import CONTROL_MODULES, preload_shard
from tests.system.startup.without_linux import hide_if_asked

ROOT = Path(__file__).resolve().parents[2]
ADDRESS = "TESSERA_FORK_SERVER"
"""Environment variable with the path of the socket. Ray's workers are forked if they have it."""
NO_CARDS = "TESSERA_NO_CARDS"
"""Environment variable with a path. Once that file exists, new shards compute on the CPU whatever Ray gives them."""
FORKED = (sys.executable, "-X", "forked")
"""Begins the command line of any other process that is to be forked."""
COMMANDS = "TESSERA_FORKS_COMMANDS"
"""With this environment variable, every `python -m orchestrator...` is forked, also one that another command starts."""
MODULES = (
    *CONTROL_MODULES,
    *(
        "actors.participant.process",
        "orchestrator.cli.main",
        "orchestrator.club.operate.trustee_actions",
        "orchestrator.run.starting",
    ),
    *(
        "orchestrator.tickets.operate.join",
        "orchestrator.club.operate.hosting",
        "orchestrator.club.operate.hosted_join",
    ),
    *("fsspec", "pyarrow", "pydantic.v1", "wandb", "tests.sharding.support.audit"),
)
READY = b"ready\n"


@contextlib.contextmanager
def fork_server(sources: Path = ROOT) -> Iterator[str]:
    """Run a server with this process's environment; yield the path of its socket. Its forks end with it.

    sources: the folder from which it imports the product and `tests`.
    """
    with (
        tempfile.TemporaryDirectory(prefix="tf-", dir="/tmp") as folder,
        listen(path := f"{folder}/socket") as listener,
    ):
        command = [sys.executable, "-m", __name__, str(listener.fileno()), TITLE_ROOM]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, cwd=sources, pass_fds=[listener.fileno()], **pipes) as server:
            listener.close()
            assert server.stdout is not None
            # Ray gives up a worker after a minute, and the imports may take longer on a busy machine.
            assert READY in server.stdout, "the fork server has ended"
            yield path


def _stand_in_for(client: str) -> None:
    """Enter the namespaces of a client process, and tell it where to send its signals."""
    folder = os.getcwd()
    for kind in ("net", "mnt"):
        if not os.path.samefile(path := f"/proc/{client}/ns/{kind}", f"/proc/self/ns/{kind}"):
            with open(path) as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    os.chdir(folder)
    tempfile.tempdir = None
    if address := os.environ.get(ADDRESS):
        Path(f"{address}-{client}").write_text(str(os.getpid()))


def become(request: dict[str, Any]) -> None:
    """Do what Python would do with the command line of a request: run a module, a text or a file."""
    _stand_in_for(os.environ.pop("TESSERA_FORK_CLIENT"))
    hide_if_asked()
    sys.path += [
        place for place in os.environ.get("PYTHONPATH", "").split(os.pathsep) if place and place not in sys.path
    ]
    if COMMANDS in os.environ:  # a machine needs no fork servers of its own
        sys.modules["orchestrator.run.local.local_cluster"].can_fork = lambda: False
    if no_cards := os.environ.get(NO_CARDS):
        placement = sys.modules["sharding.engine.placement"]
        choose = placement.choose_device
        placement.choose_device = lambda kind: "cpu" if os.path.exists(no_cards) else choose(kind)
    first, *others = request["arguments"]
    os.environ.setdefault("TESSERA_HIDDEN_ARGUMENTS", "[]")  # a fork shows none of them, so it need not start anew
    sys.orig_argv = [sys.executable, first, *others]
    sys.argv = others if first in ("-m", "-c") else [first, *others]
    if first == "-m":
        runpy.run_module(others[0], run_name="__main__", alter_sys=True)
    elif first == "-c":
        exec(others[0], {"__name__": "__main__"})
    else:
        runpy.run_path(first, run_name="__main__")


def _exit_after(program: Callable[[], None]) -> NoReturn:
    """End as Python would after a program, but without unloading the libraries, which takes a second."""
    code = 0
    try:
        program()
    except SystemExit as end:
        if not isinstance(end.code, int | None):
            raise
        code = end.code or 0
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


def main() -> None:
    """Import everything, and serve."""
    os.environ["WANDB_ERROR_REPORTING"] = "false"  # as a run sets it before it imports wandb
    preload(MODULES)
    preload_shard()
    for finalizer in list(weakref.finalize._registry):  # otherwise each fork unregisters torch's operators at its end
        finalizer.atexit = False
    sys.stdout.flush()
    os.write(1, b"\n" + READY)
    if (request := serve(socket.socket(fileno=int(sys.argv[1])))) is not None:
        with importlib.import_module("tests.sharding.support.audit").recording():
            _exit_after(partial(become, request))


if __name__ == "__main__":
    main()
