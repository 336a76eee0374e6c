"""Starts Python processes quickly, as forks of a server that has done their slow imports already.

A *client* (`fork_client.py`) connects over a Unix socket, and sends its arguments, environment and standard streams.
The server forks, confirms with one byte, and later sends the fork's exit code.

A fork is a process like any other: it has its own id, and can be stopped and killed. It ends with its client.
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
import sys
from collections.abc import Iterable
from typing import Any, TypedDict

POLL_S = 0.2
"""How soon a client learns that its fork has ended, where the system cannot tell the server."""
REQUEST_TIMEOUT_S = 60.0
TITLE_ROOM = " " * 200
"""Padding for a server's command line, because Ray overwrites that line with the name of the actor."""


class Request(TypedDict):
    """Describes the process that a client would have been."""

    arguments: list[str]
    cwd: str
    environment: dict[str, str]


def listen(path: str) -> socket.socket:
    """Return a socket for a server. Only this user may have access to its folder."""
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen(socket.SOMAXCONN)
    return listener


def preload(modules: Iterable[str]) -> None:
    """Import modules for the forks. Garbage is not collected until `serve`, since nearly all new objects stay."""
    gc.disable()
    for module in modules:
        with contextlib.suppress(ModuleNotFoundError):  # it belongs to another version of Ray
            importlib.import_module(module)


def serve(listener: socket.socket) -> Request | None:
    """Fork for each request until standard input closes. Return the request in the fork, and None in the server."""
    gc.freeze()
    gc.enable()
    waiting: dict[int, socket.socket] = {}
    while True:
        readable = _wait([sys.stdin, listener, *waiting.values()], waiting)
        for pid, client in list(waiting.items()):
            # A client sends nothing after its request, so a readable socket means that the client has ended.
            _look_after(pid, waiting, kill=client in readable or sys.stdin in readable)
        if sys.stdin in readable:
            return None
        if listener in readable and (request := _fork(listener, waiting)) is not None:
            listener.close()
            return request


def _wait(files: list[Any], forks: Iterable[int]) -> list[Any]:
    """Wait until a file can be read or a fork has ended, and return what can be read."""
    with contextlib.ExitStack() as stack:
        timeout_s = None
        try:
            for pid in forks:
                files.append(os.pidfd_open(pid))
                stack.callback(os.close, files[-1])
        except AttributeError, OSError:  # it needs Linux 5.3
            timeout_s = POLL_S
        return select.select(files, [], [], timeout_s)[0]


def _fork(listener: socket.socket, waiting: dict[int, socket.socket]) -> Request | None:
    """Accept one request and fork. Return the request in the fork, and None in the server.

    If anything fails, the connection is closed, and the client starts the process by itself.
    """
    client, _ = listener.accept()
    client.settimeout(REQUEST_TIMEOUT_S)
    with contextlib.ExitStack() as stack:
        try:
            _, streams, _, _ = socket.recv_fds(client, 1, 3)
            for stream in streams:
                stack.callback(os.close, stream)
            with client.makefile("rb") as lines:
                request: Request = json.loads(lines.readline())
            pid = os.fork()
        except OSError, ValueError:
            client.close()
            return None
        if pid:
            waiting[pid] = client
            with contextlib.suppress(OSError):  # the client has ended, which `serve` notices next
                client.sendall(b"\0")
            return None
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
    for other in (client, *waiting.values()):
        other.close()
    os.setpgrp()
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["environment"])
    return request


def _look_after(pid: int, waiting: dict[int, socket.socket], *, kill: bool) -> None:
    """Send a fork's exit code to its client if it has ended. With `kill`, end it first."""
    if kill:
        os.kill(pid, signal.SIGKILL)
    ended, status = os.waitpid(pid, 0 if kill else os.WNOHANG)
    if ended:
        with waiting.pop(pid) as client, contextlib.suppress(OSError):
            client.sendall(str(os.waitstatus_to_exitcode(status)).encode())


def run_file(request: Request) -> None:
    """Run the file that a request names, as Python would."""
    sys.argv = request["arguments"]
    runpy.run_path(sys.argv[0], run_name="__main__")
