"""The Slurm job that this process belongs to."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping

from orchestrator.config.run_config import ConfigError
from orchestrator.run.ending.interrupts import children_shielded

ANSWER_S = 120.0
"""The time that Slurm's controller has for an answer. Its clients try again by themselves while it is busy."""
_OPTIONS = re.compile(
    r"(SLURM|SRUN)_(MEM_.+|CPUS_PER_.+|CPU_BIND.*|THREADS_PER_CORE|HINT|GPUS|GPUS_PER_.+|GPU_BIND|TRES_.+|(STEP_)?GRES.*"
    r"|NTASKS.*|NPROCS|DIST.+|HOSTFILE|ARBITRARY_NODELIST|EXACT|EXCLUSIVE|OVERCOMMIT|IMMEDIATE|TIMELIMIT|BCAST"
    r"|LABELIO|UNBUFFEREDIO|STD(IN|OUT|ERR)MODE|INPUT|OUTPUT|ERROR|REMOTE_CWD|WORKING_DIR|CLUSTERS|TIME_FORMAT)"
    r"|(SINFO|SCONTROL)_.+"
)
"""The variables from which Slurm's commands take a step's resources, its streams, or the form of an answer."""
_OF_COMPONENTS = re.compile(r"SLURM_(HET|PACK)_SIZE|SLURM_.+_(HET|PACK)_GROUP_\d+")


class SlurmError(ConfigError):
    """A command of Slurm has failed."""


def job_id() -> str:
    """Return the id of this job. Raises ConfigError outside of one."""
    if not (number := os.environ.get("SLURM_JOB_ID", "")):
        raise ConfigError(
            "This is no Slurm job. Submit the script from `tessera init`, for example with "
            "`sbatch --gpus-per-node=1 --cpus-per-task=4 --mem=16G my-runs/slurm.sbatch`."
        )
    return number


def job_name(fields: Mapping[str, str]) -> str:
    """Return what names this job alone, such as `36_3`. The id of an array's last task stands for all its tasks."""
    if "ArrayJobId" in fields and "ArrayTaskId" in fields:
        return f"{fields['ArrayJobId']}_{fields['ArrayTaskId']}"
    return fields.get("JobId") or job_id()


def correct_variables(notify: Callable[[str], None]) -> dict[str, str]:
    """Replace what this job has inherited from the one that submitted it, and return the `job_fields`.

    Slurm sets some variables only where they apply, and passes on those that it finds. Call this when the job begins.
    If Slurm does not answer, the variables stay, and the fields are empty. `notify` gets each line for the user.
    """
    try:
        fields = job_fields()
    except SlurmError as error:
        notify(f"{str(error).rstrip('.')}. The job goes on, but needs that command to requeue itself.")
        return {}
    if "Restarts" in fields:
        os.environ["SLURM_RESTART_COUNT"] = fields["Restarts"]
    if "HetJobId" in fields:
        notify("This job is heterogeneous. Tessera uses only the nodes of the component in which it was started.")
    else:
        for name in filter(_OF_COMPONENTS.fullmatch, list(os.environ)):
            del os.environ[name]
    return fields


def without_options(environment: Mapping[str, str]) -> dict[str, str]:
    """Return an environment in which Slurm's commands do only what their arguments say.

    A job has the variables of the job that submitted it beside its own, and `srun` refuses many such mixtures.
    """
    return {name: value for name, value in environment.items() if not _OPTIONS.fullmatch(name)}


def job_run_id() -> str:
    """Return a run id that stays the same when the job is requeued. Raises ConfigError outside of a job."""
    return f"slurm-{job_id()}"


def restart_count() -> int:
    """Return how often this job had been requeued when this attempt began."""
    return int(os.environ.get("SLURM_RESTART_COUNT", "0"))


def node_count() -> int:
    """Return the number of this job's nodes."""
    return int(os.environ.get("SLURM_JOB_NUM_NODES", "1"))


def node_number() -> int:
    """Return the number of this task's node among those of its job. It is 0 on the first, and outside of a job."""
    number = os.environ.get("SLURM_NODEID", "")
    return int(number) if number.isdecimal() else 0


def node_name() -> str:
    """Return Slurm's name of this node; empty in the shell that `salloc` has started on a login node."""
    return os.environ.get("SLURMD_NODENAME", "")


def on_each_node(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module once on each node, with all that the job has there."""
    count = node_count()
    tasks = [f"--nodes={count}", f"--ntasks={count}", "--ntasks-per-node=1", "--whole", "--cpu-bind=none", "--mem=0"]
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


def job_fields(number: str = "") -> dict[str, str]:
    """Return what Slurm says of a job, by default of this one, such as its `JobState`. Raises SlurmError."""
    number = number or job_id()
    answer = _ask("scontrol", "--oneliner", "show", "job", number)
    # The id of an array, or of a heterogeneous job, gets a record for each of its parts.
    for record in filter(str.strip, re.split(r"^(?=JobId=)", answer, flags=re.MULTILINE)):
        # The job's name, command and comment may have any text. The last two come after all that is needed.
        without_name = re.sub(r"JobName=.*? (?=UserId=)", "", record, count=1)
        fields: dict[str, str] = {}
        for name, value in re.findall(r"(\S+?)=(\S*)", without_name):
            fields.setdefault(name, value)
        if fields and fields.get("JobId", number) == number:
            return fields
    raise SlurmError(f"`scontrol` says nothing of job {number}")


def is_running() -> bool:
    """Whether this attempt goes on. Another node, or the job's user, may just have ended it. Raises SlurmError."""
    return job_fields().get("JobState") == "RUNNING"


def requeue(name: str = "", *, hold: bool = False) -> None:
    """Put this job back into the queue, by its `job_name`. Slurm then sends it SIGTERM. Raises SlurmError."""
    _ask("scontrol", "requeuehold" if hold else "requeue", name or job_name(job_fields()))


def begin_after(name: str, seconds: int) -> None:
    """Keep a job that is in the queue from starting for this long. Raises SlurmError."""
    _ask("scontrol", "update", f"JobId={name}", f"StartTime=now+{seconds}")


def _ask(*command: str) -> str:
    try:
        with children_shielded():  # Slurm's SIGTERM goes to all of the job's processes
            process = subprocess.Popen(
                command,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                errors="replace",
                env=without_options(os.environ),
            )
    except OSError as error:
        raise SlurmError(f"`{command[0]}` has failed: {error}") from None
    with process:
        try:
            output, errors = process.communicate(timeout=ANSWER_S)
        except subprocess.TimeoutExpired:
            raise SlurmError(f"`{command[0]}` has not answered within {ANSWER_S:.0f} s") from None
        finally:
            process.kill()
    if process.returncode:
        raise SlurmError(f"`{command[0]}` has failed: {' '.join((errors or output).split())}")
    return output
