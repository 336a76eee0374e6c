"""Python imports this first in every process of a test cluster.

It logs who opens what below a folder named `watched`: each process appends mode and path to its own file beside that
folder. And it lets `tests/system/fork_server.py` start Ray's workers, and commands that have the option `-X forked`.
"""

from __future__ import annotations

import gc
import os
import sys

from without_linux import hide_if_asked

WATCHED = f"{os.sep}watched{os.sep}"


def _opened(event: str, given: tuple[object, ...]) -> None:
    if event != "open" or not isinstance(given[0], str) or WATCHED not in given[0]:
        return
    path, mode = given[0], given[1]
    root, _, inside = path.partition(WATCHED)
    with open(f"{root}{os.sep}opened-by-{os.getpid()}", "a") as log:
        log.write(f"{mode or 'os'} {inside}\n")


if _address := os.environ.get("TESSERA_FORK_SERVER"):
    from orchestrator.run.local.fork_client import run_in_fork

    if "forked" in sys._xoptions:
        run_in_fork(_address, sys.orig_argv[3:])
    elif sys.orig_argv[1:] and sys.orig_argv[1].endswith("default_worker.py"):
        run_in_fork(_address, sys.orig_argv[1:])
sys.addaudithook(_opened)
hide_if_asked()
gc.set_threshold(50_000)  # these processes spend most of their life on imports
