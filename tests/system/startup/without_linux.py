"""Hides Linux's own calls and `/proc` in processes that have a folder named `without-linux` in their PYTHONPATH.

Ray's workers get that variable from their driver. Libraries still see `/proc`: they have other code for other systems.
Each refused path is noted in a file of that folder.
"""

from __future__ import annotations

import os
import sys

FOLDER = "without-linux"
PACKAGES = ("actors", "checkpoint", "orchestrator", "sharding", "tessera")
CALLS = ("memfd_create", "sched_getaffinity", "sched_setaffinity", "posix_fallocate", "posix_fadvise", "fdatasync")
OPTIONS = ("TCP_KEEPIDLE", "TCP_CONGESTION", "TCP_USER_TIMEOUT")


def hide_if_asked() -> None:
    folder = next((one for one in os.environ.get("PYTHONPATH", "").split(os.pathsep) if one.endswith(FOLDER)), None)
    if folder is None:
        return
    import ctypes
    import socket

    for module, names in ((os, CALLS), (socket, OPTIONS)):
        for name in names:
            vars(module).pop(name, None)
    ctypes.CDLL.memfd_create = None
    if module := sys.modules.get("sharding.anonymous_files"):  # a fork has imported it before
        module._memfd_create = None
    os.process_cpu_count = os.cpu_count  # as on a Mac; that of Linux calls sched_getaffinity

    def refuse(event: str, given: tuple[object, ...]) -> None:
        if event not in ("open", "os.listdir", "os.scandir") or not str(given[0]).startswith(("/proc/", "/sys/")):
            return
        frame = sys._getframe()
        while frame := frame.f_back:
            package = frame.f_globals.get("__name__", "").partition(".")[0]
            if package in PACKAGES:
                with open(f"{folder}/{os.getpid()}", "a") as log:
                    log.write(f"{frame.f_globals['__name__']} {given[0]}\n")
                raise FileNotFoundError(2, "No such file or directory", given[0])
            if package not in sys.stdlib_module_names:
                return

    sys.addaudithook(refuse)
