"""Python imports this first in every process of a test cluster: who opens what below a folder named `watched`.

Each process appends to its own log file beside that folder: mode and path.
"""

from __future__ import annotations

import gc
import os
import sys

WATCHED = f"{os.sep}watched{os.sep}"


def _opened(event: str, given: tuple[object, ...]) -> None:
    if event != "open" or not isinstance(given[0], str) or WATCHED not in given[0]:
        return
    path, mode = given[0], given[1]
    root, _, inside = path.partition(WATCHED)
    with open(f"{root}{os.sep}opened-by-{os.getpid()}", "a") as log:
        log.write(f"{mode or 'os'} {inside}\n")


sys.addaudithook(_opened)
gc.set_threshold(50_000)  # these processes spend most of their life on imports
