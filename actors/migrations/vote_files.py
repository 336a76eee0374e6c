"""The vote files of earlier releases; `participant/storage/acceptor_file.py` has today's format."""

from __future__ import annotations

from pathlib import Path

UNSTAMPED_S = 60.0
"""A vote without a stamp is a copy if its ctime is this far from its mtime, as after `tar` or `cp -a`."""


def looks_in_place(vote: Path) -> bool:
    """Guess whether the vote of a release that wrote no stamps is the original file. Raises OSError."""
    stat = vote.stat()
    return abs(stat.st_ctime - stat.st_mtime) < UNSTAMPED_S
