"""The task that `SlurmCluster` runs on each node. It owns the node's part of Ray, unless the head is there.

It answers with one line when that has started, and prints the name of each signal that it gets. It ends when its
standard input says so, or when the head is gone.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import shutil
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from typing import Any

from actors.interface.errors import reason
from actors.transport.connections.address import split_address
from orchestrator.run.ending.interrupts import children_shielded
from orchestrator.run.ending.own_process import SCHEDULER_SIGNALS
from orchestrator.run.local.forked_workers import can_fork, start_servers, stop_servers, workers_forked
from orchestrator.run.local.local_cluster import kill_processes, make_private_folder, node_resources, ray_processes
from orchestrator.run.local.ray_without_dashboard import WITHOUT_STATISTICS, only_what_actors_need
from orchestrator.slurm.job import address_towards, node_name
from sharding.measurement.card_lists import complete_lists

READY = "ready"
FAILED = "failed on "
END = "end"
SIGNALS = tuple(number.name for number in SCHEDULER_SIGNALS)
CHECK_INTERVAL_S = 2.0
"""The time between two looks at the head. They matter only if `srun` has died."""


def main() -> None:
    """Take part in the cluster until it ends."""
    options: dict[str, Any] = json.loads(sys.argv[1])
    complete_lists()  # this node has other cards than the head, whose variables it has inherited
    for name in SIGNALS:
        signal.signal(signal.Signals[name], lambda number, _: _tell(signal.Signals(number).name))
    ended = threading.Event()
    threading.Thread(target=_wait_for_end, args=(ended,), daemon=True).start()
    with contextlib.ExitStack() as stack:
        try:
            if node_name() != options["head"]:
                stack.enter_context(_ray_node(options))
        except Exception as error:  # whatever Ray raises is reported to the driver
            _tell(f"{FAILED}{node_name()}: {reason(error)}")
            return
        _tell(READY)
        while not ended.wait(CHECK_INTERVAL_S) and _head_lives(options["address"]):
            pass


@contextlib.contextmanager
def _ray_node(options: dict[str, Any]) -> Iterator[None]:
    """Run `ray start` for this node, and kill only the processes that it has started at the end."""
    temp = make_private_folder()
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, temp, ignore_errors=True)
        with children_shielded(), contextlib.ExitStack() as starting:
            if not options["dashboard"]:
                os.environ.update(WITHOUT_STATISTICS | dict(os.environ))
                if options["forks"] and can_fork():
                    stack.callback(stop_servers, start_servers(temp))
                    starting.enter_context(workers_forked(temp))
                starting.enter_context(only_what_actors_need())
            stack.callback(lambda: kill_processes(ray_processes(temp)))
            from ray.scripts.scripts import start

            with contextlib.redirect_stdout(io.StringIO()):
                start.main(_start_arguments(options, temp), standalone_mode=False)
        yield


def _start_arguments(options: dict[str, Any], temp: str) -> list[str]:
    resources = node_resources()
    values = {
        "address": options["address"],
        "node-ip-address": address_towards(split_address(options["address"])[0]),
        "temp-dir": os.path.join(temp, "r"),
        "object-store-memory": options["object_store_mb"] << 20,
        "num-cpus": resources["num_cpus"],
        "num-gpus": resources["num_gpus"],
        "memory": resources["_memory"],
        # Ray's fixed ports would clash with those of another job on this node.
        "min-worker-port": 0,
        "max-worker-port": 0,
        "dashboard-agent-listen-port": 0,
    }
    return [f"--{name}={value}" for name, value in values.items() if value is not None]


def _tell(line: str) -> None:
    with contextlib.suppress(OSError):  # `srun` has died
        os.write(1, f"{line}\n".encode())


def _wait_for_end(ended: threading.Event) -> None:
    # Not `sys.stdin`: a thread that holds its lock would abort the interpreter at its exit.
    if os.read(0, len(END)).decode() == END:
        ended.set()


def _head_lives(address: str) -> bool:
    try:
        socket.create_connection(split_address(address), timeout=CHECK_INTERVAL_S).close()
    except ConnectionRefusedError:
        return False
    except OSError:  # the network may be back later
        return True
    return True


if __name__ == "__main__":
    main()
