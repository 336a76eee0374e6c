"""How a member has last taken part, so that her next command needs no arguments."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from pydantic import TypeAdapter

from actors.participant.storage.state_dir import joined_folders
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import FILE, HOST_FILES, is_stray
from orchestrator.club.folder.lab_seats import free_seat
from orchestrator.club.folder.moved_relay import MovedRelay
from orchestrator.club.folder.stored_state import COMMAND, HOST_CONFIG
from orchestrator.config.entry_changes import EntryChanges
from orchestrator.config.given import from_argument, from_stored
from orchestrator.config.run_config import ConfigError
from orchestrator.config.yaml_text import read_config_file, read_yaml_text
from orchestrator.migrations.setting_names import RETIRED
from orchestrator.tickets.joining.last_join import last_join

SOURCES = {"data.source", "data.mix"}
OF_A_LAB = (
    *("local.", "limits.", "mesh.proxy", "mesh.max_idle_s"),
    *("data.source", "data.mix", "data.validation", "data.tokenizer"),
)
"""The host's settings that its further boxes get, too."""
_SETTINGS = TypeAdapter(dict[str, Any])


def remember_files(folder: Path, from_files: Mapping[str, Any]) -> None:
    """Store what a host's config files say now, so that a later command can tell what she has changed in them."""
    with contextlib.suppress(OSError), atomic_write(folder / HOST_FILES) as file:  # a full disk must not stop the run
        file.write(json.dumps(from_files).encode())


def _stored_settings(path: Path) -> dict[str, Any]:
    """Return the settings that PyYAML has written, with the types that it has given to options."""
    read_config_file(str(path))  # it says what is wrong with a damaged file
    stored = from_stored(yaml.safe_load(read_yaml_text(path)), f"The config file {path}")
    return {key: value for key, value in stored.items() if key not in RETIRED}


@dataclass(frozen=True)
class RememberedHost:
    """The settings with which a host has begun her club's newest version."""

    folder: Path
    settings: dict[str, Any]

    @staticmethod
    def find(run_id: str, name: str = "") -> RememberedHost | None:
        """Return those of a club that this machine hosts; of the only one for an empty id. Raises ConfigError."""
        hosted = [one for one in joined_folders(run_id) if (one / FILE).exists() and name in ("", one.name)]
        hosted = [one for one in hosted if run_id or not is_stray(one)]
        found = [one for one in hosted if (one / HOST_CONFIG).exists()]
        if found[1:] and not run_id:
            commands = (
                shlex.join(["tessera", "host", "--name", one.name, f"run_id={one.parent.name}"]) for one in found
            )
            raise ConfigError(f"This machine hosts several clubs. Choose one: `{'` or `'.join(commands)}`.")
        if len(found) != 1 or hosted[1:]:
            return None
        return RememberedHost(found[0], _stored_settings(found[0] / HOST_CONFIG))

    @property
    def expected(self) -> int:
        """Her `--expect`; 0 without one."""
        match _arguments(self.folder):
            case ["host", "--expect", count] if count.isdecimal():
                return int(count)
        return 0

    @property
    def teaches(self) -> bool:
        """Whether her versions are lessons, also if the newest one has had another objective."""
        return self.settings.get("train.objective") == "teach" or bool(self.settings.get("data.ordinary"))

    def layers(self, from_files: Mapping[str, Any] | None, arguments: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the settings that stay, and then those that her files name anew.

        A file's setting that has not changed since does not undo what she has written on a command line.

        Args:
            from_files: of the present command; None if it names no config file.
            arguments: its other settings, which override both layers.
        """
        before: dict[str, Any] = {}
        with contextlib.suppress(OSError, ValueError):  # a host's folder may lack the file
            before = _SETTINGS.validate_json((self.folder / HOST_FILES).read_bytes())
        now = before if from_files is None else json.loads(json.dumps(from_files))
        anew = {key: value for key, value in now.items() if key not in before or before[key] != value}
        replaced = {key for key, value in arguments.items() if not isinstance(value, EntryChanges)}
        dropped = (before.keys() - now.keys()) | (SOURCES if SOURCES & {*anew, *replaced} else set())
        kept = {key: value for key, value in self.settings.items() if key not in dropped}
        return [kept, anew]


def remembered_join(run_id: str, settings: Sequence[str]) -> tuple[str, list[str]]:
    """Return the ticket with which this machine takes part in a club, and its settings. Raises ConfigError.

    If it is a guest of no such club, return the ticket or the public line of the run that it has joined last.
    Of a lab's several boxes, it takes one that no other job has.

    Args:
        run_id: of the club, or `club/Ada`. It may be empty if this machine is a guest of only one.
        settings: as `key=value`. They replace the remembered ones with the same keys.
    """
    commands = {one: _arguments(one) for one in joined_folders(run_id)}
    guests = {one: words for one, words in commands.items() if words[:1] == ["join"] and words[1:]}
    if (seat := free_seat(list(guests))) is not None:
        guests = {seat: guests[seat]}
    if len(guests) > 1:
        choices = (shlex.join(["tessera", "join", f"{one.parent.name}/{one.name}"]) for one in guests)
        raise ConfigError(f"This machine is in several clubs. Choose one: `{'` or `'.join(choices)}`.")
    words = next(iter(guests.values()), None) or last_join(run_id)
    if not words and any(command[:1] == ["host"] for command in commands.values()):
        raise ConfigError("This machine is the club's host, or has been. `tessera host` starts it.")
    if not words:
        raise ConfigError(
            "This machine has not joined a club yet, nor another run. Paste the whole command that you were sent, or "
            "the one on the run's page."
        )
    return _with_settings(words, settings)


def remembered_guest(folder: Path, settings: Sequence[str]) -> tuple[str, list[str]]:
    """Return the same for one member's folder. The ticket is empty if no `tessera join` has been stored there."""
    words = _arguments(folder)
    return _with_settings(words, settings) if words[:1] == ["join"] and words[1:] else ("", list(settings))


def hosting_labs_folder(run_id: str) -> Path | None:
    """Return the folder of a lab that has no ticket, since it hosts its club or once did. Raises ValueError, OSError.

    A lab that was away may not know yet which of the two it is.
    """
    folders = joined_folders(run_id)
    if last_join(run_id) or any(remembered_guest(folder, [])[0] for folder in folders):
        return None
    clubs = (ClubFolder.at(folder) for folder in folders if (folder / FILE).exists())
    found = [club.folder for club in clubs if club is not None and club.notice.labs is not None]
    return found[0] if len(found) == 1 else None


def _with_settings(words: Sequence[str], settings: Sequence[str]) -> tuple[str, list[str]]:
    _, ticket, *earlier = words
    keys = {one.partition("=")[0] for one in settings} | RETIRED.keys()
    if keys & SOURCES:  # either one replaces both
        keys |= SOURCES
    return ticket, [*(one for one in earlier if one.partition("=")[0] not in keys), *settings]


def remembered_proxy(folder: Path) -> str:
    """Return the `mesh.proxy` with which a member has last taken part. Raises ConfigError."""
    settings = _stored_settings(folder / HOST_CONFIG) if (folder / HOST_CONFIG).exists() else {}
    for word in _arguments(folder):
        if word.startswith("mesh.proxy="):
            settings |= from_argument(word)
    return str(settings.get("mesh.proxy", ""))


def _arguments(folder: Path) -> list[str]:
    with contextlib.suppress(OSError, ValueError):
        words = TypeAdapter(list[str]).validate_json((folder / COMMAND).read_bytes())
        if MovedRelay.read(folder).address:  # another command may have named a newer one than this `--address`
            return [word for word in words if not word.startswith("mesh.contacts=")]
        return words
    return []
