"""Python imports this first in every process of a test cluster.

It logs who opens what below a folder named `watched`: each process appends mode and path to its own file beside that
folder. And it lets `tests/system/fork_server.py` start Ray's workers, and commands that have the option `-X forked`.
"""

from __future__ import annotations

import gc
import os
import sys

from without_linux import hide_if_asked

WATCHED = f"{os.sep}watched{os.sep}"


def _opened(event: str, given: tuple[object, ...]) -> None:
    if event != "open" or not isinstance(given[0], str) or WATCHED not in given[0]:
        return
    path, mode = given[0], given[1]
    root, _, inside = path.partition(WATCHED)
    with open(f"{root}{os.sep}opened-by-{os.getpid()}", "a") as log:
        log.write(f"{mode or 'os'} {inside}\n")


def _wait_for_a_fork(address: str, arguments: list[str]) -> None:
    """Let the server run this command line with this process's streams, and end as its fork does."""
    import json
    import socket

    with socket.socket(socket.AF_UNIX) as server:
        server.connect(address)
        socket.send_fds(server, [b"\0"], [0, 1, 2])
        request = {"arguments": arguments, "cwd": os.getcwd(), "environment": dict(os.environ)}
        server.sendall(json.dumps(request).encode() + b"\n")
        code = int(server.recv(16) or 1)
    os._exit(code if code >= 0 else 128 - code)


if _address := os.environ.get("TESSERA_FORK_SERVER"):
    if "forked" in sys._xoptions:
        _wait_for_a_fork(_address, sys.orig_argv[3:])
    elif sys.orig_argv[1:] and sys.orig_argv[1].endswith("default_worker.py"):
        _wait_for_a_fork(_address, sys.orig_argv[1:])
sys.addaudithook(_opened)
hide_if_asked()
gc.set_threshold(50_000)  # these processes spend most of their life on imports
