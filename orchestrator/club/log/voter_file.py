"""A trustee's `VoterRecord` of each club. It lies beside the key, and notices when it has been copied or restored."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from blake3 import blake3
from pydantic import TypeAdapter

from actors.participant.storage.vote_stamp import VoteStamp
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.file_lock import FileLock
from orchestrator.club.log.ballots import VoterRecord
from orchestrator.club.log.messages import NO_BALLOT

FILE = "votes.json"


@dataclass(frozen=True)
class _Records:
    clubs: dict[str, VoterRecord] = field(default_factory=dict)
    """The voter's records, by the hash of the first charter."""
    is_restored: bool = False
    """Whether the voter may have voted in a club that is not listed."""
    version: Literal[1] = 1


_RECORDS = TypeAdapter(_Records)


def mark_restored(key_folder: Path) -> None:
    """Note that a key comes from a backup, which may be older than its first vote. Raises OSError."""
    (key_folder / FILE).touch(mode=0o600)


class VoterFile:
    """Its methods raise OSError.

    Args:
        key_folder: of the trustee.
    """

    def __init__(self, key_folder: Path) -> None:
        self._path = key_folder / FILE
        self._stamp = VoteStamp(self._path)

    @contextlib.contextmanager
    def locked(self) -> Iterator[bool]:
        """Yield whether this process may vote now. Another command of the machine may use the same key."""
        lock = FileLock(self._path.with_suffix(".lock"))
        if not lock.acquire():
            yield False
            return
        try:
            yield True
        finally:
            lock.release()

    def _records(self) -> _Records:
        """Return them. All are marked as recovering unless the file is the very one that was written here."""
        try:
            data = self._path.read_bytes()
            found = _RECORDS.validate_json(data)
        except FileNotFoundError:
            return _Records()
        except ValueError:
            return _Records(is_restored=True)
        if self._stamp.is_in_place(blake3(data).digest(16)):
            return found
        clubs = {
            club: VoterRecord(one.number, one.promised, one.accepted, one.entry, NO_BALLOT, is_recovering=True)
            for club, one in found.clubs.items()
        }
        return _Records(clubs, is_restored=True)

    def read(self, club: str) -> VoterRecord:
        """Return the voter's record of a club."""
        records = self._records()
        return records.clubs.get(club) or VoterRecord(is_recovering=records.is_restored)

    def write(self, club: str, record: VoterRecord) -> None:
        """Replace it. It is on the disk when this returns."""
        records = self._records()
        data = _RECORDS.dump_json(_Records(records.clubs | {club: record}, records.is_restored))
        with self._stamp.writing(blake3(data).digest(16)), atomic_write(self._path) as file:
            file.write(data)
