"""Keeps a process in its working folder when that is replaced by another one of the same name.

Each Ray node deletes and unpacks a job's folder when it starts its first worker. If two nodes share Ray's temporary
folder, the job's driver is left in a deleted one, where `os.getcwd` fails, and with it Ray, wandb and other libraries.
The folder's path is kept in the variable PWD, as a shell does, so that child processes find it too.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path


def restore_working_folder() -> None:
    """Enter the working folder again if it was deleted and is back. Any thread may call it."""
    try:
        os.getcwd()
    except FileNotFoundError:
        _enter(os.environ.get("PWD", ""))


def remember_working_folder() -> None:
    """Store the working folder in PWD. The shell's value is out of date if the program has changed folders since."""
    restore_working_folder()
    with contextlib.suppress(FileNotFoundError):
        os.environ["PWD"] = os.getcwd()


@contextlib.contextmanager
def working_in(folder: Path) -> Iterator[None]:
    """Do what `contextlib.chdir` does, also if the working folder is being replaced."""
    remember_working_folder()
    _enter(str(folder))
    try:
        yield
    finally:
        _enter(os.environ.get("PWD", ""))


def _enter(folder: str) -> None:
    with contextlib.suppress(OSError):  # the folder may not have been recreated yet
        os.chdir(folder)
