"""Local snapshots: the newest states of a participant's stage on its own disk, in case all other replicas are lost.

A snapshot is a whole state (`.state`), or the average of one round of local steps (`.round`) on top of an earlier
snapshot. A *chain* is a whole state followed by the rounds that lead from it to a snapshot. Loading that snapshot needs
every file of its chain.

    stage-2-timeline-0-commit-100.state                the snapshot of commit 100
    stage-2-timeline-0-commit-110-after-0-100.round    with the file above, that of commit 110
    stage-2-timeline-0-commit-120-after-0-110.round    with both, that of commit 120
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

from checkpoint.states.large_files import delete_large_file
from checkpoint.storage.atomic_file import atomic_large_write

MAX_SNAPSHOTS = 3
"""Number of snapshots to keep. A replica that crashes during a save still has the previous one, like all others."""
SNAPSHOT_BLOCK_BYTES = 1 << 20
"""The size of a snapshot's blocks, each of which has a hash."""
_NAME = re.compile(r"stage-(\d{1,9})-timeline-(\d{1,9})-commit-(\d{1,12})\.state")
_ROUND = re.compile(r"stage-(\d{1,9})-timeline-(\d{1,9})-commit-(\d{1,12})-after-(\d{1,9})-(\d{1,12})\.round")

MAX_ROUNDS = 64
MAX_ROUND_STATES = 4
"""A whole state is written after this many rounds, or when they take this many times its room. With more, a restart
takes longer; with fewer, the disk wears sooner."""
Place = tuple[int, int]
"""Timeline and commit."""


class SnapshotFolder:
    """The snapshots of one stage in a folder.

    Args:
        folder: created by the first `save`.
        stage: snapshots of other stages are ignored.
        prunes: whether it keeps only the newest snapshots of its stage. Otherwise the caller deletes them.
    """

    def __init__(self, folder: Path, stage: int, *, prunes: bool = True) -> None:
        self._folder = folder
        self._prunes = prunes
        self.stage = stage

    def saved(self) -> frozenset[tuple[int, int]]:
        """Return (timeline, commit) of the newest snapshots, without verifying them."""
        places = sorted(self._chains())
        return frozenset(places[-MAX_SNAPSHOTS:] if self._prunes else places)

    def files_of(self, timeline: int, commit: int) -> list[Path]:
        """Return a whole state, and the rounds that lead from it to this snapshot."""
        return self._chains().get((timeline, commit), [self.path(timeline, commit)])

    def _chains(self) -> dict[Place, list[Path]]:
        """Return the files of each snapshot whose chain is complete, the whole state first."""
        chains = {place: [path] for place, path in self._found().items()}
        for place, before, path in self._rounds():
            if before in chains:
                chains.setdefault(place, [*chains[before], path])
        return chains

    def _rounds(self) -> list[tuple[Place, Place, Path]]:
        """Return each round in order, with the snapshot that it follows."""
        named = ((_ROUND.fullmatch(path.name), path) for path in self._folder.glob(f"stage-{self.stage}-*.round"))
        return sorted(((int(m[2]), int(m[3])), (int(m[4]), int(m[5])), path) for m, path in named if m)

    def has_room_after(self, before: Place) -> bool:
        """Whether a snapshot exists, and one more round may follow it."""
        try:
            state, *rounds = (path.stat().st_size for path in self.files_of(*before))
        except OSError:
            return False
        return len(rounds) < MAX_ROUNDS and sum(rounds) < MAX_ROUND_STATES * state

    def _found(self) -> dict[tuple[int, int], Path]:
        """Return the whole states of this stage, by timeline and commit."""
        states = all_snapshots(self._folder).items()
        return {(timeline, commit): path for (stage, timeline, commit), path in states if stage == self.stage}

    def path(self, timeline: int, commit: int) -> Path:
        """Return where a snapshot is, or would be."""
        return self._folder / f"stage-{self.stage}-timeline-{timeline}-commit-{commit}.state"

    def save(self, timeline: int, commit: int, write: Callable[[BinaryIO], None]) -> None:
        """Write a state atomically, and delete all but the newest MAX_SNAPSHOTS.

        write: called with the new file. After an error in it, nothing has changed.

        Raises OSError, as for a full disk.
        """
        with self.saving(timeline, commit) as file:
            write(file)

    def saving(self, timeline: int, commit: int) -> contextlib.AbstractContextManager[BinaryIO]:
        """Return a context with the open file of a new snapshot, which is written atomically as in `save`."""
        return self._writing(self.path(timeline, commit))

    def save_round(self, place: Place, before: Place, write: Callable[[BinaryIO], None]) -> Path:
        """Write atomically the round that leads from one snapshot to the next, and return its path."""
        path = self._folder / f"{self.path(*place).stem}-after-{before[0]}-{before[1]}.round"
        with self._writing(path) as file:
            write(file)
        return path

    @contextlib.contextmanager
    def _writing(self, path: Path) -> Iterator[BinaryIO]:
        """Write a file atomically. With `prunes`, then delete the files that the newest snapshots do not need."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with atomic_large_write(path) as file:
            yield file
        if not self._prunes:
            return
        # The files are listed first, because another thread may add one.
        files = [*self._found().items(), *((place, path) for place, _, path in self._rounds())]
        chains = self._chains()
        needed = {path for place in sorted(chains)[-MAX_SNAPSHOTS:] for path in chains[place]}
        newest = sorted({place for place, _ in files})[-MAX_SNAPSHOTS:]  # their chain may not be whole yet
        for place, old in files:
            if old not in needed and place not in newest:
                old.unlink(missing_ok=True)

    def delete(self, timeline: int, commit: int) -> None:
        """Delete a snapshot if it exists."""
        with contextlib.suppress(OSError):
            delete_large_file(self.path(timeline, commit))
            for place, before, path in self._rounds():
                if (timeline, commit) in (place, before):
                    delete_large_file(path)

    def delete_other_stages(self) -> None:
        """Delete the snapshots of other stages, after the participant has moved to this one."""
        if not self._prunes:
            return
        with contextlib.suppress(OSError):
            for path in self._folder.iterdir():
                match = _NAME.fullmatch(path.name) or _ROUND.fullmatch(path.name)
                if match is not None and int(match[1]) != self.stage:
                    delete_large_file(path)


def all_snapshots(folder: Path) -> dict[tuple[int, int, int], Path]:
    """Return the whole states in a folder, by stage, timeline and commit."""
    states = {}
    with contextlib.suppress(OSError):
        for path in folder.iterdir():
            if match := _NAME.fullmatch(path.name):
                states[int(match[1]), int(match[2]), int(match[3])] = path
    return states


def delete_snapshots_from(folder: Path, timeline: int) -> None:
    """Delete the snapshots of all stages that have this timeline or a later one. Raises OSError."""
    for path in folder.glob("stage-*"):
        match = _NAME.fullmatch(path.name) or _ROUND.fullmatch(path.name)
        if match is not None and int(match[2]) >= timeline:
            delete_large_file(path)
