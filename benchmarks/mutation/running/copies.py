"""Copies of the tree, in which mistakes are planted."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path

FOLDER = "tm-"
"""Prefix of the temporary folders of a run."""


def project_files(root: Path) -> list[str]:
    """Return the files of a working tree that git tracks or would add."""
    command = ["git", "-C", str(root), "ls-files", "--cached", "--others", "--exclude-standard", "-z"]
    listed = subprocess.run(command, check=True, capture_output=True, text=True).stdout.split("\0")
    return sorted({name for name in listed if name and (root / name).is_file()})


def copy_files(root: Path, files: Iterable[str], into: Path) -> None:
    """Copy files with their modification times, so that compiled files stay valid."""
    for name in files:
        target = into / name
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(root / name, target)
