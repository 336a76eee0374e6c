"""What the founders of an open run keep on their disks, so that line, queue and bans outlive a resume."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from actors.participant.storage.state_dir import DOORS
from actors.transport.security.identity import Owner
from orchestrator.config.run_config import ConfigError
from orchestrator.data.formats.encodings import decoded
from orchestrator.environment.output.files import write_atomic
from orchestrator.open_run.admission.door import DoorState
from orchestrator.open_run.admission.line import PublicLine

_STATE = TypeAdapter(DoorState)


def edited_text(path: Path) -> str:
    """Return the text of a file that people may edit; empty without the file. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        return decoded(path.read_bytes())
    return ""


@dataclass(frozen=True)
class DoorNote:
    """What the owner's driver has found at its start, for `tessera ticket --public`."""

    machine: str = ""
    """The host name of the driver."""
    address: str = ""
    """Where that machine reaches its own door. Many routers do not let it use the public address."""
    page: str = ""
    """The URL at which people read the page."""
    warnings: tuple[str, ...] = ()
    """What is wrong with the settings."""


@dataclass(frozen=True)
class WordFile:
    """A text file with one entry on each line, and a remark after it. People may edit it."""

    path: Path

    def read(self) -> dict[str, str]:
        """Return entry -> remark; nothing without the file."""
        lines = (line.split(None, 1) for line in edited_text(self.path).splitlines())
        return {words[0]: "".join(words[1:]) for words in lines if words}

    def write(self, entries: dict[str, str]) -> None:
        """Replace all entries."""
        write_atomic(self.path, "".join(f"{entry} {remark}".rstrip() + "\n" for entry, remark in entries.items()))

    def add(self, entries: Iterable[str]) -> None:
        """Add those that it lacks."""
        known = self.read()
        if new := [one for one in entries if one not in known]:
            self.write(known | dict.fromkeys(new, ""))


@dataclass(frozen=True)
class OwnerFiles:
    """The files beside the owner's key."""

    folder: Path

    @property
    def doors(self) -> WordFile:
        """The addresses for the next line. The driver writes them."""
        return WordFile(self.folder / DOORS)

    @property
    def revoked(self) -> WordFile:
        """The lines and names that the owner's driver revokes at each start."""
        return WordFile(self.folder / "revoked.txt")

    def note(self) -> DoorNote:
        """Return the note of the last start; an empty one if there is none."""
        with contextlib.suppress(OSError, ValueError):
            return TypeAdapter(DoorNote).validate_json((self.folder / "door.json").read_bytes())
        return DoorNote()

    def write_note(self, note: DoorNote) -> None:
        """Replace that note."""
        write_atomic(self.folder / "door.json", TypeAdapter(DoorNote).dump_json(note).decode())

    def newest_line(self) -> PublicLine | None:
        """Return the line that was printed last, if any. Raises ConfigError."""
        with contextlib.suppress(FileNotFoundError):
            return PublicLine.decode((self.folder / "line.txt").read_text())
        return None

    def open_line(self) -> PublicLine | None:
        """Return that line unless it is closed. Raises ConfigError."""
        line = self.newest_line()
        return None if line is None or line.revoked_as in self.revoked.read() else line

    def close_line(self) -> bool:
        """Close the open line; return whether there was one."""
        if (line := self.open_line()) is not None:
            self.revoked.add([line.revoked_as])
        return line is not None

    def line_for(self, owner: Owner, run_id: str) -> PublicLine:
        """Return the open line with the present addresses, or else a new one."""
        newest = self.newest_line()
        number = 1 if newest is None else newest.number + (self.open_line() is None)
        line = PublicLine.signed(owner, run_id, number, tuple(self.doors.read()))
        write_atomic(self.folder / "line.txt", line.encode() + "\n")
        return line


@dataclass(frozen=True)
class DoorFiles:
    """The files beside a door's key."""

    folder: Path

    @property
    def bans(self) -> WordFile:
        """The accounts that this door refuses, each with its name."""
        return WordFile(self.folder / "bans.txt")

    @property
    def revoked(self) -> WordFile:
        """The lines and names whose revocation this door has seen."""
        return WordFile(self.folder / "revoked.txt")

    def load(self) -> DoorState:
        """Return the saved queue. Raises ConfigError."""
        path = self.folder / "queue.json"
        try:
            return _STATE.validate_json(path.read_bytes())
        except FileNotFoundError:
            return DoorState()
        except ValueError:
            raise ConfigError(f"{path} is damaged. Delete it to begin with an empty queue.") from None

    def save(self, state: DoorState) -> None:
        """Save the queue."""
        write_atomic(self.folder / "queue.json", _STATE.dump_json(state).decode())
