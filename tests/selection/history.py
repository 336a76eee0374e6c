"""What git says about the change that is tested."""

from __future__ import annotations

import subprocess
from pathlib import Path

RECENT_S = 24 * 3600
"""A clone does not know where its change began. So all commits of the day before the newest one count."""


def changes(root: Path) -> list[set[str]]:
    """Return the paths that are not committed yet, and then those of each recent commit, the newest first."""
    edited = _paths(root, "diff", "--no-renames", "HEAD", "--name-only")
    new = _paths(root, "ls-files", "--others", "--exclude-standard")
    newest_at = int(_git(root, "show", "--no-patch", "--format=%ct"))
    commits = _git(root, "rev-list", "--first-parent", f"--max-age={newest_at - RECENT_S}", "HEAD").split()
    show = ("show", "--first-parent", "--no-renames", "--format=", "--name-only")
    return [edited | new, *(_paths(root, *show, commit) for commit in commits)]


def turn(root: Path) -> int:
    """Return a number that grows with each commit. A retry therefore meets the same tests."""
    return int(_git(root, "rev-list", "--count", "HEAD"))


def _paths(root: Path, *command: str) -> set[str]:
    return set(_git(root, *command, "-z").split("\0")) - {""}


def _git(root: Path, *command: str) -> str:
    # CI tests as root, in a clone that belongs to another user.
    return subprocess.check_output(["git", "-c", f"safe.directory={root}", *command], cwd=root, text=True)
