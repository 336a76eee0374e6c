"""Stands in for a Ray worker process: asks a fork server to run the worker, and waits for its end.

`forked_workers.py` makes Ray start this file. The server (`fork_server.py`) has done the slow imports already.

It imports only the standard library, so that it starts within milliseconds.

    python -I -S fork_client.py FOLDER setup_worker.py default_worker.py ARGUMENTS
"""

from __future__ import annotations

import json
import os
import socket
import sys

CONTEXT = "--serialized-runtime-env-context="
KIND = "TESSERA_WORKER_KIND"
"""A variable of an actor's runtime environment. It names the server that the actor is forked from."""
CONTROL = "control"
SHARD = "shard"


def run_in_fork(address: str, arguments: list[str]) -> None:
    """Let a server run Python with these arguments and this process's streams, and exit with the fork's code.

    It returns only if the server has not taken the request.
    """
    request = {"arguments": arguments, "cwd": os.getcwd(), "environment": dict(os.environ)}
    with socket.socket(socket.AF_UNIX) as server:
        try:
            server.connect(address)
            socket.send_fds(server, [b"\0"], [0, 1, 2])  # standard input, output and error
            server.sendall(json.dumps(request).encode() + b"\n")
            if not server.recv(1):
                return
        except OSError:
            return
        code = int(server.recv(16) or 1)
    os._exit(code if code >= 0 else 128 - code)  # as in a shell, death by signal N becomes 128 + N


def server_for(arguments: list[str]) -> str | None:
    """Return the name of a worker's server. It has none if its runtime environment could change what it imports."""
    contexts = [json.loads(argument.removeprefix(CONTEXT)) for argument in arguments if argument.startswith(CONTEXT)]
    if not contexts:
        return CONTROL
    asked = {name: value for name, value in contexts[0].items() if value and value != sys.executable}
    return SHARD if asked == {"env_vars": {KIND: SHARD}} else None


def main() -> None:
    """Run the worker as a fork if that is possible, and otherwise as Ray would."""
    folder, setup, *worker = sys.argv[1:]
    if name := server_for(worker):
        worker = [argument for argument in worker if not argument.startswith((CONTEXT, "--language="))]
        run_in_fork(os.path.join(folder, name), worker)
        os.execv(sys.executable, [sys.executable, *worker])
    os.execv(sys.executable, [sys.executable, setup, *worker])


if __name__ == "__main__":
    main()
