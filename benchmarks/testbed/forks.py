"""Starts processes as forks of a server that has already imported the libraries, which takes seconds."""

from __future__ import annotations

import multiprocessing
from collections.abc import Sequence
from multiprocessing import forkserver
from multiprocessing.context import ForkServerContext
from typing import Any


def forks_with(modules: Sequence[str]) -> ForkServerContext:
    """Return a context whose processes begin with these modules imported. Earlier forks must have ended.

    Python has one fork server for each process, and would keep one that has imported other modules.
    """
    server: Any = vars(forkserver)["_forkserver"]
    if server._preload_modules != list(modules):
        server._stop()
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(list(modules))
    return context
