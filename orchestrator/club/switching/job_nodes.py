"""The nodes of a lab's job. With several cuts, the first node runs the lab's one command, and the others only stages.

As a program, it tries the GPUs of one further node.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from pydantic import TypeAdapter
from rich.console import Console

from actors.shards.memory_fit import free_memory
from orchestrator.club.formats.labs import SeatPlan
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.doctor.device_proof import TIMEOUT_S, DeviceError, check_own_devices
from orchestrator.run.local.ray_privacy import use_network
from orchestrator.slurm.job import node_count, on_each_node, without_options
from sharding.devices import NO_DIRECT_TRANSFERS
from sharding.local_config import LocalConfig
from sharding.measurement.card_lists import complete_lists

CHECKED = "TESSERA_JOB_NODES"
"""The variable in which a command that starts again for the next run finds the nodes that it has checked."""
CHECK_S = 3 * TIMEOUT_S
"""The time for the trials of the GPUs and of their bus, which have deadlines of their own."""


@dataclass(frozen=True)
class Node:
    """One node of the job."""

    host: str
    gpus: tuple[int, ...] = ()
    """The free memory of each GPU."""
    needs_host_transfers: bool = False
    """Whether its GPUs cannot copy to each other directly."""
    problem: str = ""
    """Why it cannot take part."""


_NODES = TypeAdapter(list[Node])
_LOCAL = TypeAdapter(LocalConfig)


def checked_nodes(local: LocalConfig) -> list[Node]:
    """Return this job's nodes, this one first; none outside of Slurm. The others try their GPUs once in each job.

    Raises DeviceError if a node is faulty or does not answer, and OSError.
    """
    if "SLURM_JOB_ID" not in os.environ:
        return []
    here = Node(socket.gethostname(), free_memory().gpus)
    if node_count() == 1:
        return [here]
    use_network()
    if CHECKED not in os.environ:
        os.environ[CHECKED] = _NODES.dump_json(_further_nodes(local, here.host)).decode()
    further = _NODES.validate_json(os.environ[CHECKED])
    if any(node.needs_host_transfers for node in further):
        os.environ[NO_DIRECT_TRANSFERS] = "1"
    return [here, *further]


def _further_nodes(local: LocalConfig, first: str) -> list[Node]:
    command = on_each_node(__name__, first, _LOCAL.dump_json(local).decode())
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, env=without_options(os.environ), timeout=CHECK_S
        )
    except subprocess.TimeoutExpired:
        raise DeviceError(f"Not all nodes of this job have tried their GPUs within {CHECK_S:.0f} s.") from None
    answers = (line for line in done.stdout.splitlines() if line.startswith(b"[{"))  # a site's prolog may print, too
    nodes = sorted((node for answer in answers for node in _NODES.validate_json(answer)), key=lambda node: node.host)
    if faulty := next((node for node in nodes if node.problem), None):
        raise DeviceError(f"{faulty.host}: {faulty.problem}")
    if missing := node_count() - 1 - len(nodes):
        raise DeviceError(f"{missing} of this job's {node_count()} nodes could not be checked. `srun` has said why.")
    return nodes


def placement(seats: Mapping[str, SeatPlan], nodes: Sequence[Node], local: LocalConfig) -> dict[str, str]:
    """Return the host of each seat, if each needs a node of its own. Raises ConfigError unless the nodes fit.

    Args:
        seats: of one lab in one cut. Among equal nodes, the first seat gets the first node.
        nodes: as from `checked_nodes`. Without any, seats on processors share this machine, and get no host.
        local: the lab's settings.
    """
    if not nodes and not any(seat.on_gpu for seat in seats.values()):
        return {}
    if len(nodes) < len(seats):
        raise ConfigError(
            f"This lab has stages on {len(seats)} nodes, but this command has {max(1, len(nodes))}: run it in a Slurm "
            f"job with --nodes={len(seats)}."
        )
    left = list(nodes)
    hosts = {}
    for name, seat in sorted(seats.items(), key=lambda pair: (-pair[1].on_gpu, -pair[1].card_bytes, -pair[1].cards)):
        needed = replace(seat, card_bytes=0) if local.ignore_memory_estimate else seat
        node = next((node for node in left if needed.fits(node.gpus)), None)
        if node is None:
            # A GPU may be full, or Slurm may have divided them otherwise. So a job with enough tries other nodes.
            has_gpus = sum(len(node.gpus) for node in nodes) >= sum(one.degrees.cards for one in seats.values())
            raise (DeviceError if has_gpus else ConfigError)(
                f"The seat {name} needs a node with {seat.degrees.cards} GPUs of {seat.card_bytes / 2**30:.0f} GiB, "
                "but this job has none left: ask for the GPUs that you have declared."
            )
        left.remove(node)
        hosts[name] = node.host
    return hosts


def _tried_here(local: LocalConfig, console: Console) -> Node:
    node = Node(socket.gethostname(), free_memory().gpus)
    if node.gpus:
        try:
            check_own_devices(RunConfig(local=local.unsplit(len(node.gpus))), console)
        except DeviceError as error:
            return replace(node, problem=str(error))
    return replace(node, needs_host_transfers=os.environ.get(NO_DIRECT_TRANSFERS) == "1")


def main() -> None:
    """Print what this node has, unless it is the first, whose command checks it."""
    first, local = sys.argv[1:]
    if socket.gethostname() != first:
        complete_lists()  # this node has other GPUs than the first, whose variables it has inherited
        node = _tried_here(_LOCAL.validate_json(local), PlainConsole(stderr=True))
        sys.stdout.write(f"{_NODES.dump_json([node]).decode()}\n")


if __name__ == "__main__":
    main()
