"""One file with all that a person must keep of her clubs, and the way back from it.

It is a ZIP archive of parts of the state folder, with the file `tessera-backup.json`, which names its format.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import shutil
import tempfile
import time
import zipfile
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from typing import Any

import yaml

from actors.limits.allowance import LEAVE, LEFT_FOR_LIMIT, PAUSE
from actors.participant.storage.state_dir import CORRECTIONS, KEPT, NOTICE, joined_folders, state_folder
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.config.run_config import ConfigError
from orchestrator.hosting.folder.host_record import TICKETS
from orchestrator.hosting.formats.notice import stored_notice
from orchestrator.hosting.versions.version_data import DATA
from orchestrator.run.local.join_lock import running_join
from orchestrator.telemetry.report_folders import REBUILT
from orchestrator.trustee.key_folder import KEY_FILE

FORMAT = 1
INDEX = "tessera-backup.json"

# In a member's folder: the arguments with which she takes part, and the settings that a host has given.
COMMAND = "command.json"
HOST_CONFIG = "host.yaml"

OTHER_STATE = ("trustees", "grants", "api-keys.json")
LEFT_OUT = ("*lock", "*.log", "*.tmp", "*/states/frozen/*", "*/offload/*", f"*/{REBUILT}/*", f"*/{CORRECTIONS}/*")
"""What belongs to a process, or can be fetched or computed again."""
ADDED = (KEPT, TICKETS, DATA)
"""The parts of a member's folder to which an old backup may add files. All else of a present folder is newer."""
Progress = Callable[[int, int], None]
"""Gets the bytes that are done, and all."""


def remember_command(folder: Path, arguments: Sequence[str], settings: Mapping[str, Any] | None = None) -> None:
    """Store how a member takes part, so that a restored machine can be told. `settings`: a host's, by their keys."""
    contents = {COMMAND: json.dumps(list(arguments))}
    if settings is not None:
        nested: dict[str, Any] = {}
        for key, value in settings.items():
            section, _, name = key.rpartition(".")
            (nested.setdefault(section, {}) if section else nested)[name] = value
        contents[HOST_CONFIG] = yaml.safe_dump(nested, allow_unicode=True)
    for name, content in contents.items():
        with contextlib.suppress(OSError), atomic_write(folder / name) as file:  # a full disk must not stop the run
            file.write(content.encode())


def command_line(folder: Path) -> str:
    """Return the command that `remember_command` has stored, or an empty text."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        arguments = json.loads((folder / COMMAND).read_bytes())
        config = ["--config", str(folder / HOST_CONFIG)] if arguments[:1] == ["host"] else []
        return shlex.join(["tessera", *arguments[:1], *config, *arguments[1:]])
    return ""


def write_backup(path: Path, progress: Progress = lambda done, total: None) -> list[Path]:
    """Write the file, and return the folders of the clubs in it. Commands may run meanwhile.

    Raises ConfigError if there is nothing to keep, or if the file is there and is no backup. Raises OSError.
    """
    state = state_folder()
    clubs = [one for one in joined_folders("") if (one / one.name).is_dir()]
    files = [one for top in (*clubs, *(state / name for name in OTHER_STATE)) for one in _kept_files(top)]
    if not files:
        raise ConfigError(f"There is nothing to back up: {state} has no club and no key.")
    if path.is_dir() or state in path.resolve().parents:
        raise ConfigError(f"{path} cannot be the backup. Name a file on another disk, such as /media/usb/club.backup.")
    if path.exists() and path.stat().st_size:
        _check_replaceable(path, {one.relative_to(state).as_posix() for one in files})
    total = sum(size for _, size in _sizes(files))
    done = 0
    with atomic_write(path) as file, zipfile.ZipFile(file, "w", strict_timestamps=False) as archive:
        archive.writestr(INDEX, json.dumps({"format": FORMAT}))
        for one, size in _sizes(files):
            with contextlib.suppress(FileNotFoundError):  # a newer checkpoint or snapshot has replaced it
                archive.write(one, one.relative_to(state).as_posix())
            done += size
            progress(done, total)
    return clubs


def _kept_files(top: Path) -> Iterator[Path]:
    for path in [top] if top.is_file() else sorted(top.rglob("*")):
        is_left_out = any(fnmatchcase(f"/{path.relative_to(top.parent)}", pattern) for pattern in LEFT_OUT)
        if (
            path.is_file()
            and not is_left_out
            and not (path.parent == top and path.name in (LEAVE, LEFT_FOR_LIMIT, PAUSE))
        ):
            yield path


def _sizes(files: Sequence[Path]) -> Iterator[tuple[Path, int]]:
    for path in files:
        with contextlib.suppress(FileNotFoundError):
            yield path, path.stat().st_size


def _check_replaceable(path: Path, names: set[str]) -> None:
    """Somebody who types `backup` for `restore` on a new machine must not lose the only copy of a key."""
    try:
        with _opened(path) as archive:
            keys = [one for one in archive.namelist() if one.endswith((f"/{KEY_FILE}", "/identity.key", "/owner.key"))]
            here = {(state_folder() / name).read_bytes() for name in names if name.endswith(".key")}
            lacking = [one for one in keys if archive.read(one) not in here]
    except ConfigError:
        raise ConfigError(f"{path} exists, and is no backup of Tessera. Name another file.") from None
    if lacking:
        raise ConfigError(f"{path} has a key that this machine lacks ({lacking[0]}). Restore it, or name another file.")


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[zipfile.ZipFile]:
    """Raises ConfigError for a file that is no backup or is damaged, also if that turns out within the block."""
    try:
        with zipfile.ZipFile(path) as archive:
            if INDEX not in archive.namelist() or archive.getinfo(INDEX).file_size > 1 << 16:
                raise zipfile.BadZipFile("it has no index")
            if json.loads(archive.read(INDEX))["format"] != FORMAT:
                raise ConfigError(f"{path} is a backup of a later version of Tessera. Install that version.")
            yield archive
    except (zipfile.BadZipFile, zlib.error, EOFError, NotImplementedError, json.JSONDecodeError, KeyError) as error:
        raise ConfigError(
            f"{path} is damaged, or no file of `tessera backup` ({error}). Nothing was changed."
        ) from None


@dataclass
class Restored:
    """What a restore has done."""

    clubs: list[Path] = field(default_factory=list)
    """The folders that were not here."""
    added: dict[Path, int] = field(default_factory=dict)
    """For each folder that was here, the number of files that only the backup had."""
    keys: list[str] = field(default_factory=list)
    """The names of the trustee keys that were not here."""


def restore_backup(path: Path, progress: Progress = lambda done, total: None) -> Restored:
    """Bring back what this machine lacks. Nothing that is here is replaced. Raises ConfigError, OSError."""
    state = state_folder()
    state.mkdir(mode=0o700, parents=True, exist_ok=True)
    restored = Restored()
    with tempfile.TemporaryDirectory(prefix="restoring-", dir=state) as name:
        unpacked = Path(name)
        _unpack(path, unpacked, progress)
        clubs = {one: state / one.relative_to(unpacked) for one in sorted(unpacked.glob("joined/*/*"))}
        strangers = [here for saved, here in clubs.items() if _is_another(saved, here)]
        for here in strangers:
            _check_unused(here)
        for here in strangers:
            aside = state / "replaced" / f"{here.parent.name}-{here.name}-{time.time_ns()}"
            aside.parent.mkdir(mode=0o700, exist_ok=True)
            here.rename(aside)
        for saved in sorted(unpacked.glob(f"trustees/*/{KEY_FILE}")):
            restored.keys += _restore_key(saved.parent, state / "trustees")
        for saved, here in clubs.items():
            if (here / here.name).is_dir():
                restored.added[here] = sum(_move_missing(saved / part, here / part) for part in ADDED)
                for part in (NOTICE, COMMAND, HOST_CONFIG):
                    _move_missing(saved / part, here / part)
            else:
                _move_missing(saved, here)
                restored.clubs.append(here)
        for other in OTHER_STATE[1:]:
            _move_missing(unpacked / other, state / other)
    return restored


def _unpack(path: Path, folder: Path, progress: Progress) -> None:
    """Read all files first, so that a damaged backup changes nothing."""
    with _opened(path) as archive:
        entries = [one for one in archive.infolist() if one.filename != INDEX and not one.is_dir()]
        total = sum(one.file_size for one in entries)
        if total > (free := shutil.disk_usage(folder).free):
            raise ConfigError(f"{path} needs {total / 1e9:.1f} GB in {folder.parent}, which has {free / 1e9:.1f} GB.")
        done = 0
        for entry in entries:
            parts = PurePosixPath(entry.filename).parts
            if parts[0] not in ("joined", *OTHER_STATE) or ".." in parts:
                raise zipfile.BadZipFile(f"it has the file {entry.filename[:80]!r}")
            target = folder.joinpath(*parts)
            _make_private(target.parent)
            with archive.open(entry) as source, atomic_write(target) as file:
                shutil.copyfileobj(source, file)
            done += entry.file_size
            progress(done, total)


def _make_private(folder: Path) -> None:
    for one in reversed([folder, *folder.parents]):
        if not one.is_dir():
            one.mkdir(mode=0o700)


def _is_another(saved: Path, here: Path) -> bool:
    """Whether a folder has the name of the saved one but another key, as after a command that came before a restore."""
    keys = [folder / folder.name / "identity.key" for folder in (saved, here)]
    return keys[1].exists() and keys[0].exists() and keys[0].read_bytes() != keys[1].read_bytes()


def _check_unused(folder: Path) -> None:
    """Raise ConfigError unless a folder can be moved aside: its command does not run, and it has founded nothing."""
    if (running := running_join(folder)) is not None:
        raise ConfigError(f"{running.sentence} End that command, and then restore the backup.")
    authority = folder / folder.name / "ca.pem"
    notice = stored_notice(folder, authority.read_bytes()) if authority.exists() else None
    if notice is not None and any(one.name == folder.name for one in notice.founders):
        raise ConfigError(
            f"This machine is already {folder.name} in a club called {folder.parent.name}, with another key than the "
            f"backup has. Move {folder} away first if you do not need it."
        )


def _restore_key(saved: Path, trustees: Path) -> list[str]:
    """Return the key's name if it is new here. If another key has that name, it gets a folder beside that one."""
    key = (saved / KEY_FILE).read_bytes()
    same = next((one.parent for one in trustees.glob(f"*/{KEY_FILE}") if one.read_bytes() == key), None)
    target = same or trustees / saved.name
    if same is None and (target / KEY_FILE).exists():
        target = trustees / f"{saved.name}-restored-{zlib.crc32(key):08x}"
    _move_missing(saved, target)
    return [] if same else [saved.name]


def _move_missing(saved: Path, here: Path) -> int:
    """Move the files of a folder, or one file, to where they are missing, and return their number."""
    if saved.is_dir() and here.is_dir():
        return sum(_move_missing(one, here / one.name) for one in sorted(saved.iterdir()))
    if not saved.exists() or os.path.lexists(here):
        return 0
    count = sum(one.is_file() for one in saved.rglob("*")) if saved.is_dir() else 1
    _make_private(here.parent)
    saved.rename(here)
    return count
