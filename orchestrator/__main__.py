"""The `tessera` command, also as `python -m orchestrator`."""

import atexit
import contextlib
import gc
import os
import signal
import sys

from orchestrator.environment.arguments.secret_arguments import hide_own_arguments
from orchestrator.environment.installation.import_path import HiddenPackageError, check_packages

OLDEST_PYTHON = (3, 14)
YOUNG_OBJECTS = 50_000
"""Garbage is collected after this many new objects. With Python's default, collections run all through the imports."""


def skip_last_collection() -> None:
    """Skip the garbage collection at exit, which takes a second or more once torch is loaded.

    Triton's bindings would then report their remaining objects as leaks, in 27 lines, and have no switch for that. They
    write to stderr's file descriptor after Python has ended, so it is redirected to /dev/null.
    """
    gc.freeze()
    if "triton" in sys.modules:
        with contextlib.suppress(OSError, ValueError):  # a reader may have gone, or the stream is closed
            sys.stderr.flush()
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)


def main() -> int:
    """Run the command and return its exit code. Imports the command after checking that it would be ours."""
    if sys.platform == "win32":
        sys.stderr.write("tessera: On Windows, Tessera runs inside WSL2: run `wsl --install`, and install it there.\n")
        return 2
    if sys.version_info < OLDEST_PYTHON:  # a Ray job runs from a checkout, so no installer has checked it
        sys.stderr.write(f"tessera: Tessera needs Python 3.14, and {sys.executable} is {sys.version.split()[0]}.\n")
        return 2
    if sys.argv[1:2] == ["slurm"]:  # a scheduler's signal has to wait for the code that requeues the job
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2))
    gc.set_threshold(YOUNG_OBJECTS)
    atexit.register(skip_last_collection)
    try:
        hide_own_arguments()
        check_packages()
        from orchestrator.run.ending.own_process import prepare_own_process

        prepare_own_process()
        from orchestrator.cli.main import main as run_command

        code = run_command()
        # launchd would restart a member that has left: unlike systemd, it takes every code but 0 for a failure.
        return 0 if code == 130 and "TESSERA_LAUNCHD" in os.environ else code
    except HiddenPackageError as error:
        sys.stderr.write(f"tessera: {error}\n")
        return 2
    except KeyboardInterrupt:  # Ctrl+C during the imports
        return 130


if __name__ == "__main__":
    sys.exit(main())
