"""What a club's trustees have agreed for its present run, in the form in which a member's participant reads it.

The member's command writes the file from its own copy of the club's log. So no peer can put anything into it.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from pydantic import TypeAdapter

from actors.steps.consensus.change_order import ChangeOrder
from checkpoint.storage.atomic_file import atomic_write

AGREED = "agreed.json"
"""The file in a `joined_folder`."""
REQUESTED = "requested.commits"
"""The file beside it with the commits to which some member asks to go back, while the trustees have yet to agree."""


@dataclass(frozen=True)
class Agreed:
    """The content of the file."""

    run: int = -1
    """The first timeline of the run, which no other run of the club has."""
    changes: tuple[tuple[str, str], ...] = ()
    """The settings of each change as JSON, and a hash of the change in the log. The oldest comes first."""
    scores: dict[str, int] = field(default_factory=dict)
    """The number of scores that each standing grant allows, by the grant's id."""
    version: Literal[1] = 1
    branches: tuple[tuple[int, int], ...] = ()
    """The newest timelines up to the run's first, each with the commit at which it has left the earlier ones."""

    @staticmethod
    def read(folder: Path, run: int) -> Agreed:
        """Return what a member's folder has for a run. A file that is missing or damaged agrees to nothing."""
        with contextlib.suppress(OSError, ValueError):
            found = _AGREED.validate_json((folder / AGREED).read_bytes())
            if found.run == run:
                return found
        return Agreed(run)

    def write(self, folder: Path) -> None:
        """Put it into a member's folder, unless it says nothing new. Raises OSError."""
        if self != Agreed.read(folder, self.run):
            with atomic_write(folder / AGREED) as file:
                file.write(_AGREED.dump_json(self))

    def order(self, number: int) -> ChangeOrder | None:
        """Return the order for the change with this number. Its hash stands in the place of a signature."""
        if not 0 <= number < len(self.changes):
            return None
        settings, digest = self.changes[number]
        return ChangeOrder(number, settings, digest.encode())


_AGREED = TypeAdapter(Agreed)


def requested_commits(folder: Path) -> set[int]:
    """Return those in a member's file `REQUESTED`."""
    with contextlib.suppress(OSError, ValueError):
        return set(map(int, (folder / REQUESTED).read_text().split()))
    return set()


def note_requested(folder: Path, commits: set[int]) -> None:
    """Write that file, unless it says nothing new. Raises OSError."""
    if commits != requested_commits(folder):
        with atomic_write(folder / REQUESTED) as file:
            file.write(" ".join(map(str, sorted(commits))).encode())
