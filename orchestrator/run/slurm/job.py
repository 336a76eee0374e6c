"""The Slurm job that this process belongs to."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys

from orchestrator.config.run_config import SLURM, ConfigError

ANSWER_S = 120.0
"""The time that Slurm's controller has for an answer. Its clients try again by themselves while it is busy."""


class SlurmError(ConfigError):
    """A command of Slurm has failed."""


def job_id() -> str:
    """Return the id of this job. Raises ConfigError outside of one."""
    if not (number := os.environ.get("SLURM_JOB_ID", "")):
        raise ConfigError("This is no Slurm job. Submit it with `sbatch my-runs/slurm.sbatch`, from `tessera init`.")
    return number


def slurm_run_id(ray_address: str) -> str:
    """Return a run id that stays the same when the job is requeued; empty if the run has no cluster of Slurm."""
    return f"slurm-{job_id()}" if ray_address == SLURM else ""


def restart_count() -> int:
    """Return how often this job had been requeued when this attempt began."""
    return int(os.environ.get("SLURM_RESTART_COUNT", "0"))


def node_count() -> int:
    """Return the number of this job's nodes."""
    return int(os.environ.get("SLURM_JOB_NUM_NODES", "1"))


def node_name() -> str:
    """Return Slurm's name of this node; empty in the shell that `salloc` has started on a login node."""
    return os.environ.get("SLURMD_NODENAME", "")


def on_each_node(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module once on each node, with all that the job has there."""
    count = node_count()
    tasks = [f"--nodes={count}", f"--ntasks={count}", "--ntasks-per-node=1", "--whole", "--cpu-bind=none"]
    # A site's defaults must not end the other tasks with the first one, or keep the token from them.
    plain = ["--overlap", "--mpi=none", "--export=ALL", "--kill-on-bad-exit=0", "--wait=0"]
    return ["srun", *tasks, *plain, sys.executable, "-P", "-m", module, *arguments]


def address_among_nodes() -> str:
    """Return the address at which the job's other nodes reach this one. Raises SlurmError."""
    listed = _ask("sinfo", "--noheader", "--all", "--Node", f"--nodes={os.environ['SLURM_JOB_NODELIST']}", "-o%N %o")
    others = [address for name, address in map(str.split, listed.splitlines()) if name != node_name()]
    if not others:
        raise SlurmError(f"Slurm names no further node in {os.environ['SLURM_JOB_NODELIST']}")
    try:
        return address_towards(others[0])
    except OSError as error:
        raise SlurmError(f"This node has no route to {others[0]}: {error.strerror}") from None


def address_towards(host: str) -> str:
    """Return this machine's address on the route to a host. It sends no packet there. Raises OSError.

    A node's own name often resolves to loopback, and its default route may lead to another network.
    """
    family, kind, _, _, place = min(socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM))  # IPv4 comes first
    with socket.socket(family, kind) as probe:
        probe.connect(place)
        return str(probe.getsockname()[0])


def job_fields() -> dict[str, str]:
    """Return what Slurm says of this job, such as its `JobState`. Raises SlurmError."""
    fields: dict[str, str] = {}
    for name, value in re.findall(r"(\S+?)=(\S*)", _ask("scontrol", "--oneliner", "show", "job", job_id())):
        fields.setdefault(name, value)  # the job's command and comment come last, and may have any text
    return fields


def requeue() -> None:
    """Put this job back into the queue. Slurm then sends SIGTERM to its processes. Raises SlurmError."""
    _ask("scontrol", "requeue", job_id())


def _ask(*command: str) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=ANSWER_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise SlurmError(f"`{command[0]}` has failed: {error}") from None
    if done.returncode:
        raise SlurmError(f"`{command[0]}` has failed: {' '.join((done.stderr or done.stdout).split())}")
    return done.stdout
