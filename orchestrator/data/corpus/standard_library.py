"""The source code of the Python installation, a corpus that every machine has.

It is the same on all machines with the same Python release. Tests are left out, as they would be two thirds of the
text, and so are modules that distributions often patch or package separately. The rest is 9 to 10 MB.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from orchestrator.data.corpus.file_search import content_mark
from orchestrator.data.digest import digest_all
from orchestrator.data.errors import DataError

_SKIPPED_FOLDERS = frozenset({"__pycache__", "site-packages", "dist-packages", "test", "tests", "idle_test"})
_SPLIT_OFF = frozenset({"distutils", "ensurepip", "idlelib", "lib2to3", "msilib", "tkinter", "turtledemo"})


class StandardLibrary:
    """All `*.py` files of the standard library, sorted by relative path, with one document per file.

    Only modules in `sys.stdlib_module_names` are included, so installed packages, a distribution's `sitecustomize.py`
    and a build's `_sysconfigdata` do not change the corpus.
    """

    def __init__(self, root: Path | None = None) -> None:
        """Use the interpreter's standard library, or the one at `root`. Raises DataError when it has no source code."""
        self._root = root or Path(sysconfig.get_path("stdlib"))
        self._paths = sorted(_sources(self._root, "", top=True))
        if not self._paths:
            raise DataError(
                f"data.source 'stdlib': {self._root} holds no Python source text; name another corpus in data.source."
            )

    def __iter__(self) -> Iterator[bytes]:
        """Yield one document per file. Raises DataError when a file cannot be read."""
        for path in self._paths:
            with _readable():
                document = (self._root / path).read_bytes()
            if document:
                yield document

    def stamp(self) -> str:
        """Hash relative path, size and content mark of every file."""
        return digest_all(f"{path} {status.st_size} {content_mark(status)}" for path, status in self._status())

    def _status(self) -> Iterator[tuple[str, os.stat_result]]:
        for path in self._paths:
            with _readable():
                status = (self._root / path).stat()
            yield path, status


@contextmanager
def _readable() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DataError(
            f"data.source 'stdlib' cannot be read ({error}); repair the Python installation or name another corpus in "
            "data.source."
        ) from error


def _sources(folder: Path, prefix: str, *, top: bool = False) -> Iterator[str]:
    """Yield the relative posix paths of the files that count, below `folder`."""
    if not folder.is_dir():
        return
    for entry in folder.iterdir():
        if top and not _is_ours(entry.name):
            continue
        if entry.suffix == ".py":
            yield prefix + entry.name
        elif entry.name not in _SKIPPED_FOLDERS and entry.is_dir():
            yield from _sources(entry, f"{prefix}{entry.name}/")


def _is_ours(name: str) -> bool:
    """Whether a top-level file or folder is a module of the standard library that all distributions ship."""
    module = name.removesuffix(".py")
    return module in sys.stdlib_module_names and module not in _SPLIT_OFF
