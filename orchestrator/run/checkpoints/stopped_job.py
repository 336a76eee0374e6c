"""Names the last checkpoint in the log of a job that `ray job stop` ends before that checkpoint is complete.

Ray leaves the driver three seconds, and the participants write on. So a small process stays behind, waits for the
checkpoint, and names it at the end of the job's log.

    python -m orchestrator.run.checkpoints.stopped_job LAST_COMMIT < CONFIG
"""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable

from rich.console import Console

from checkpoint.catalog import CheckpointState, catalog
from checkpoint.format.errors import StoreError
from checkpoint.storage.store import Store
from orchestrator.config.loading import as_yaml, from_yaml
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.installation.import_path import ROOT
from orchestrator.environment.output.shareable import shareable
from orchestrator.environment.output.standard_streams import finish_output, standard_console
from orchestrator.run.checkpoints.final_checkpoint import say_model, show_checkpoint
from orchestrator.run.ending.stopping import last_checkpoint_limit_s

POLL_S = 1.0
QUIET_POLLS = 5
"""The run may have committed steps of which its driver has not heard. Their checkpoint begins within so many polls."""


def name_checkpoint_later(config: RunConfig, last_commit: int, console: Console) -> None:
    """Say which checkpoint is being written, and start the process that confirms it."""
    url = shareable(config.checkpoint.url) if "://" in config.checkpoint.url else config.checkpoint.url
    say_model(
        console,
        f"The participants go on writing the checkpoint of step {last_commit} or later, and end by themselves. "
        f"`tessera checkpoints {shlex.quote(url)}` lists it once it is complete.",
    )
    finish_output(console)
    with contextlib.suppress(OSError):  # a program's console has no file, and the line above holds
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, str(last_commit)],
            stdin=subprocess.PIPE,
            stdout=console.file.fileno(),
            start_new_session=True,  # Ray kills the job's process group
            env=os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path[1:]])},
        )
        assert process.stdin is not None
        with process.stdin as stdin:
            stdin.write(as_yaml(config).encode())


def wait_for_checkpoint(config: RunConfig, last_commit: int, sleep: Callable[[float], None] = time.sleep) -> None:
    """Return when the store's newest checkpoint has that commit and stays the newest, or the time for it is over."""
    quiet_polls = 0
    for _ in range(round(last_checkpoint_limit_s(config) / POLL_S)):
        quiet_polls = quiet_polls + 1 if _is_complete(config, last_commit) else 0
        if quiet_polls >= QUIET_POLLS:
            return
        sleep(POLL_S)


def _is_complete(config: RunConfig, last_commit: int) -> bool:
    """Return whether the store's newest checkpoint is finished, and is of `last_commit` or later."""
    try:
        newest = next(iter(catalog(Store.open(config.checkpoint.url))), None)
    except StoreError:  # the last line says so if it lasts
        return False
    return newest is not None and newest.state is not CheckpointState.UNFINISHED and newest.id.commit >= last_commit


def main() -> None:
    """Print the lines that the driver would have printed."""
    config = from_yaml(sys.stdin.read())
    last_commit = int(sys.argv[1])
    wait_for_checkpoint(config, last_commit)
    with standard_console() as console:
        show_checkpoint(config, (), finished=False, console=console, last_commit=last_commit)


if __name__ == "__main__":
    main()
