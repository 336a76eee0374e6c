"""A Ray cluster on the nodes of a Slurm job, which lives as long as one run.

`ray symmetric-run` cannot do this: it refuses a node that has another job's Ray, and it ends with `ray stop`, which
would end that one too. So the head is a `LocalCluster`, and `node.py` runs `ray start` on each other node.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import subprocess
import threading
import time

import psutil

from orchestrator.run.ending.own_process import WARNED, terminate_self
from orchestrator.run.local.local_cluster import (
    EXIT_TIMEOUT_S,
    LOOPBACK,
    START_TIMEOUT_S,
    LocalCluster,
    cluster_environment,
    kill_processes,
)
from orchestrator.slurm import node
from orchestrator.slurm.job import (
    SlurmError,
    address_among_nodes,
    job_id,
    node_count,
    node_name,
    on_each_node,
    without_options,
)

_ORPHAN = "orphan "
_AS_ORPHAN = ("setsid", "--fork", "sh", "-c", f'echo "{_ORPHAN}$$" && exec "$@"', "sh")
"""Slurm may signal all descendants of a step, and `srun` answers SIGTERM by killing the nodes' Ray. So inside a step,
`srun` leaves its parent, and says its process id."""


class SlurmCluster(LocalCluster):
    """Has the arguments and errors of `LocalCluster`. Its ports are free ones, and its folders are private.

    The token reaches the other nodes in their environment, so that no list of processes shows it.

    `in_step` says that this process is the task of a step, so that it gets the job's signals itself.
    """

    def __init__(
        self, dashboard: bool, object_store_mb: int, terminal: int = 2, forks: bool = False, *, in_step: bool = False
    ) -> None:
        job_id()
        self._in_step = in_step
        self._orphan: psutil.Process | None = None
        self._has_ended = threading.Event()
        self._step: subprocess.Popen[str] | None = None
        self._answers: queue.SimpleQueue[str] = queue.SimpleQueue()
        """One line from each node, and an empty one when the step has ended."""
        self._is_closing = False
        if not node_name():
            raise SlurmError("This is no node of the Slurm job. Submit the command with `sbatch`.")
        host = address_among_nodes() if node_count() > 1 else LOOPBACK
        super().__init__(dashboard, object_store_mb, terminal, forks, host)
        options = {"head": node_name(), "address": self.address, "dashboard": dashboard, "forks": forks}
        try:
            self._start_nodes(json.dumps(options | {"object_store_mb": object_store_mb}), terminal)
        except BaseException:
            self.close()
            raise

    def _start_nodes(self, options: str, terminal: int) -> None:
        orphaned = _AS_ORPHAN if self._in_step else ()
        try:
            self._step = subprocess.Popen(
                [*orphaned, *on_each_node(node.__name__, options)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=terminal,
                start_new_session=True,
                text=True,
                env=without_options(cluster_environment(os.environ)),
            )
        except OSError as error:
            raise SlurmError(f"Cannot run `srun`: {error.strerror}.") from None
        threading.Thread(target=self._listen, args=(self._step,), name="srun", daemon=True).start()
        deadline = time.monotonic() + START_TIMEOUT_S
        for ready in range(node_count()):
            missing = f"{node_count() - ready} of the job's {node_count()} nodes"
            try:
                answer = self._answers.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                raise SlurmError(f"Ray has not started on {missing} within {START_TIMEOUT_S:.0f} s.") from None
            if answer != node.READY:
                why = answer.removeprefix(node.FAILED) or f"{missing}. `srun` has said why"
                raise RuntimeError(f"it has failed on {why}")

    def _listen(self, step: subprocess.Popen[str]) -> None:
        """Take the nodes' lines. At a preemption, Slurm signals only them, and not the job's script."""
        assert step.stdout is not None
        with step.stdout:
            for line in map(str.strip, step.stdout):
                if line in node.SIGNALS and not (self._is_closing or self._in_step):
                    if line != "SIGTERM":
                        WARNED.set()
                    terminate_self()
                elif line.startswith((node.READY, node.FAILED)):
                    self._answers.put(line)
                elif self._in_step and line.startswith(_ORPHAN):
                    with contextlib.suppress(ValueError, psutil.Error):
                        self._orphan = self._orphan or psutil.Process(int(line.removeprefix(_ORPHAN)))
        self._answers.put("")
        self._has_ended.set()

    def close(self) -> None:
        """Stop Ray on all nodes; returns when their processes have ended."""
        self._is_closing = True
        step = self._step
        if step is not None and step.stdin is not None:
            with contextlib.suppress(OSError, ValueError):
                step.stdin.write(f"{node.END}\n")
                step.stdin.close()
        super().close()
        if step is not None:
            if not self._has_ended.wait(EXIT_TIMEOUT_S):
                step.kill()  # Slurm ends the tasks with the job
                kill_processes([self._orphan] if self._orphan else [])
            step.wait()
