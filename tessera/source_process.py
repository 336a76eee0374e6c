"""Runs a custom data source (`data.source=part:NAME`) so that it can use Ray, for example to return a Ray Dataset.

A process has one connection to Ray, and reads Ray's token only once. The driver needs both for itself, so the source
gets a process of its own. That process can reach the run's cluster, or that of the *program*: the user's script that
has called Tessera's API. It writes the source's rows to a file (see `sources.py`), and answers with the path.

    python -m tessera.source_process FOLDER

FOLDER has the pickled `request`, and gets the pickled `answer`. One case needs no such process: `train` without a named
cluster or a connected program. The source then runs in the driver, whose run uses the cluster that the source has
reached.
"""

from __future__ import annotations

import atexit
import os
import pickle
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from actors.interface.errors import reason
from orchestrator.config.run_config import SLURM, RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.environment.output.working_folder import restore_working_folder
from orchestrator.run.local.local_cluster import leave_cluster, worker_python_path
from orchestrator.run.local.ray_privacy import use_loopback
from orchestrator.run.local.running_clusters import is_local_cluster
from sharding.parts import PartError
from tessera.sources import SourceWriter, written_source


class SourceFailedError(Exception):
    """Has the traceback of a source that has failed in its own process."""


def source_writer(command: str, config: RunConfig, program: Mapping[str, Any] | None = None) -> SourceWriter:
    """Return the function that writes a command's custom sources to files, in this process or in another.

    program: the calling program's arguments of `ray.init`, if it is connected to Ray.
    """
    address = config.ray.address or os.environ.get("RAY_ADDRESS", "")
    if command == "train" and not (program or address):
        return _written_here
    return partial(_written_apart, address="" if address == SLURM else address, program=program)


def _written_here(data: DataConfig) -> Path | None:
    """Write the source in this process. This is for `train` when nobody has named a cluster.

    If the source calls `ray.init`, the run then uses the cluster that this call has reached.
    """
    path = written_source(data)
    restore_working_folder()
    ray: Any = sys.modules.get("ray")
    if ray is not None and ray.is_initialized():
        os.environ["RAY_ADDRESS"] = ray.get_runtime_context().gcs_address
        node = leave_cluster()  # the driver connects again, with what its workers need
        atexit.register(node.kill_all_processes, check_alive=False)  # in case the source has started Ray itself
    return path


def _written_apart(data: DataConfig, address: str, program: Mapping[str, Any] | None) -> Path | None:
    """Write the source in a child process, and return its file or raise its error. Raises PartError, OSError."""
    with tempfile.TemporaryDirectory(prefix="tessera-source-") as folder:
        Path(folder, "request").write_bytes(pickle.dumps((data, address, program)))
        command = [sys.executable, "-P", "-m", __name__, folder]
        code = subprocess.run(command, env=os.environ | {"PYTHONPATH": worker_python_path()}, check=False).returncode
        restore_working_folder()  # the source's tasks may have made the nodes unpack a job's folder
        if not Path(folder, "answer").exists():
            raise PartError(f"The process of the source {data.part_name!r} has ended with {code}.")
        answer, trace = pickle.loads(Path(folder, "answer").read_bytes())
    if isinstance(answer, Path | None):
        return answer
    raise answer from (SourceFailedError(trace) if trace else None)


def _prepare_ray(address: str, program: Mapping[str, Any] | None) -> None:
    """Connect as the program has. Otherwise let the source's first call to Ray connect to the run's cluster."""
    address = program["address"] if program else address
    if not address:
        return
    if is_local_cluster(address):
        use_loopback()
    os.environ.update(RAY_ADDRESS=address, RAY_ENABLE_AUTO_CONNECT="1")
    if not program:
        return
    import ray

    os.environ["RAY_OVERRIDE_JOB_RUNTIME_ENV"] = "1"  # the program's runtime_env includes that of its Ray job
    try:
        ray.init(**program, logging_level="ERROR")  # before the source is loaded, which may refer to Ray's objects
    except (ConnectionError, RuntimeError, ValueError) as error:
        raise PartError(f"A source cannot use the program's Ray cluster at {address}: {reason(error)}") from error
    # The source may call `ray.init` itself, which would fail now that this process is connected.
    mock.patch.object(ray, "init", partial(ray.init, ignore_reinit_error=True)).start()


def main() -> None:
    """Write the source of the request, and answer with its file or its error."""
    folder = Path(sys.argv[1])
    data, address, program = pickle.loads((folder / "request").read_bytes())
    answer: tuple[Path | Exception | None, str]
    try:
        _prepare_ray(address, program)
        answer = written_source(data), ""
    except (ValueError, OSError) as error:
        answer = error, "".join(traceback.format_exception(error.__cause__)) if error.__cause__ else ""
    (folder / "answer").write_bytes(pickle.dumps(answer))


if __name__ == "__main__":
    main()
