"""One file with all that a person must keep of her clubs, and the way back from it.

It is a ZIP archive of parts of the state directory, with the file `tessera-backup.json`, which names its format.
"""

from __future__ import annotations

import contextlib
import errno
import glob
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
from typing import Any, BinaryIO

import psutil
import yaml
from rich import filesize

from actors.club.courier import INCOMING
from actors.club.decision_archive import PENDING, RECORDS
from actors.interface.spec import STATES
from actors.limits.allowance import LEAVE, LEFT_FOR_LIMIT, PAUSE
from actors.participant.storage.state_dir import CORRECTIONS, HEARD, KEPT, NOTICE, joined_folders, state_folder
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.bundles import TEXTS
from checkpoint.storage.free_space import free_bytes
from orchestrator.club.folder.host_record import HOST_FILES, REVOKED, TICKETS
from orchestrator.club.folder.stored_state import COMMAND, HOST_CONFIG, PAGE_JOBS, RESTORED
from orchestrator.club.formats.notice import stored_notice
from orchestrator.club.log.head import FILE as HEAD
from orchestrator.club.log.voter_file import mark_restored
from orchestrator.club.member_page.corrections import Corrections
from orchestrator.club.restored_access import RestoredKeys, restore_api_keys, restore_spent_scores
from orchestrator.club.versions.shared_text import SHARED
from orchestrator.club.versions.version_data import DATA
from orchestrator.club.zip_entries import Entry, Listing, content, listing
from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.join_lock import IN_PART, running_join
from orchestrator.telemetry.report_folders import REBUILT
from orchestrator.trustees.key_folder import KEY_FILE

FORMAT = 1
INDEX = "tessera-backup.json"


GRANTS = "grants"
API_KEYS = "api-keys.json"
OTHER_STATE = ("trustees", GRANTS, API_KEYS)
LEFT_OUT = (
    *(f"joined/*/*/{name}" for name in ("*.lock", "*.log", LEAVE, LEFT_FOR_LIMIT, PAUSE, REBUILT, CORRECTIONS)),
    *(f"joined/*/*/{name}" for name in (HEARD, INCOMING, PAGE_JOBS)),
    *(f"joined/*/{{own}}/{{own}}/{name}" for name in ("lock", "*.log", "offload", "states/frozen")),
    *(f"joined/*/{{own}}/{{own}}-[0-9]*/{name}" for name in ("lock", "*.log", "offload", "states/frozen")),
    *(f"joined/*/*/{name}" for name in ("present.*", "switching.status")),
    "trustees/*/lock",
    "trustees/*/*.lock",
)
"""What belongs to a process, or can be fetched or computed again. `{own}` is the member's name.

Each is a whole path in the state directory, because people's names are names of files, too: `revoked.names/Sherlock`.
"""
NOT_WITH_KEYS = (
    *(f"joined/*/*/{name}" for name in (f"{KEPT}/t[0-9]*", f"{KEPT}/{TEXTS}", f"{KEPT}/{RECORDS}", SHARED)),
    f"joined/*/*/{DATA}/v[0-9]*",
    *(f"joined/*/{{own}}/{{own}}/{name}" for name in (STATES, PENDING)),
    *(f"joined/*/{{own}}/{{own}}-[0-9]*/{name}" for name in (STATES, PENDING)),  # of a lab's further stages
)
"""What a backup of only the keys leaves out, too: weights, tokens and the records of steps. Other members have them."""
TEMPORARY = ".*.tmp"
"""The name of a file that `atomic_write` has not finished."""
KEY_FILES = (KEY_FILE, "identity.key", "owner.key")
BY_TIME = "chat.conversations"
"""The files in this folder are shown in the order of their times, so a restore brings those back."""
MAX_LISTINGS = 8
FAT_BYTES = (1 << 32) - 1
ENTRY_BYTES = 400
"""The approximate number of bytes that the archive needs for the two headers of a file."""
ADDED = (KEPT, TICKETS, REVOKED, DATA)
"""The parts of a member's folder to which an old backup may add files. All else of a present folder is newer."""
Progress = Callable[[int, int], None]
"""Gets the bytes that are done, and all."""


def remember_command(folder: Path, arguments: Sequence[str], settings: Mapping[str, Any] | None = None) -> None:
    """Store how a member takes part, for her next command. `settings`: a host's, by their keys."""
    with contextlib.suppress(OSError), atomic_write(folder / COMMAND) as file:  # a full disk must not stop the run
        file.write(json.dumps(list(arguments)).encode())
    if settings is not None:
        with contextlib.suppress(OSError):
            remember_settings(folder, settings)


def remember_settings(folder: Path, settings: Mapping[str, Any]) -> None:
    """Store the settings with which a host's next commands begin, by their keys. Raises OSError."""
    nested: dict[str, Any] = {}
    for key, value in settings.items():
        section, _, name = key.rpartition(".")
        (nested.setdefault(section, {}) if section else nested)[name] = value
    plain = json.loads(json.dumps(nested))  # some values are enums, which YAML does not write
    with atomic_write(folder / HOST_CONFIG) as file:
        file.write(yaml.safe_dump(plain, allow_unicode=True).encode())


def command_line(folder: Path) -> str:
    """Return the shortest command that repeats what `remember_command` has stored, or an empty text."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        kind, *_ = json.loads((folder / COMMAND).read_bytes())
        run_id = folder.parent.name
        which = ["--name", folder.name, f"run_id={run_id}"] if kind == "host" else [f"{run_id}/{folder.name}"]
        if kind != "host" or (folder / HOST_CONFIG).exists():
            return shlex.join(["tessera", kind, *(which if joined_folders("")[1:] else ())])
    return ""


def write_backup(path: Path, progress: Progress = lambda done, total: None, *, keys_only: bool = False) -> list[Path]:
    """Write the file, and return the folders of the clubs in it. Commands may run meanwhile.

    With `keys_only`, it has the keys, votes, settings and the clubs' logs, but nothing that grows with a model.
    Links are followed. Raises ConfigError if there is nothing to keep, if a part cannot be read, if the file is there
    and is no backup, or if it cannot be written. An earlier backup then stays as it is.
    """
    state = state_folder()
    clubs = [one for one in joined_folders("") if (one / one.name).is_dir()]
    for folder in clubs:
        Corrections(folder).tidy_or_warn()
    tops = (*clubs, *(state / name for name in OTHER_STATE))

    def listed() -> list[Path]:
        return [one for top in tops for one in _kept_files(top, state, keys_only=keys_only)]

    if not (files := listed()):
        raise ConfigError(f"There is nothing to back up: {state} has no club and no key.")
    if path.is_dir() or path.resolve().parent in _folders_of(files) or state.resolve() in path.resolve().parents:
        raise ConfigError(f"{path} cannot be the backup. Name a file on another disk, such as /media/usb/club.backup.")
    if not path.parent.is_dir():
        raise ConfigError(f"{path} cannot be written, because there is no folder {path.parent}. Is the disk connected?")
    total = sum(size for _, size in _sizes(files))
    needed = total + ENTRY_BYTES * len(files)
    try:
        if path.exists() and path.stat().st_size:
            _check_replaceable(path, files, keys_only=keys_only)
        for left in path.parent.glob(f".{glob.escape(path.name)}.*.tmp"):  # by a backup that was killed
            left.unlink(missing_ok=True)
        _check_room(path, needed)
        _write_archive(path, files, listed, lambda done: progress(min(done, total), total))
    except OSError as error:
        if error.errno == errno.EFBIG:
            raise _too_large(path, needed) from None
        is_source = error.filename is not None and Path(error.filename) in files
        what = f"{error.filename} cannot be read" if is_source else f"{path} cannot be written"
        raise ConfigError(f"{what}: {error.strerror or error}. No backup was made or replaced.") from None
    return clubs


def _write_archive(
    path: Path, files: Sequence[Path], listed: Callable[[], Sequence[Path]], progress: Callable[[int], None]
) -> None:
    """Write the files. If a newer checkpoint or snapshot has replaced one meanwhile, add what is new."""
    done = 0
    written = set[Path]()
    with atomic_write(path) as file, zipfile.ZipFile(file, "w", strict_timestamps=False) as archive:
        archive.writestr(INDEX, json.dumps({"format": FORMAT}))
        for _ in range(MAX_LISTINGS):
            for one, size in _sizes(files):
                with contextlib.suppress(FileNotFoundError):
                    archive.write(one, one.relative_to(state_folder()).as_posix())
                    written.add(one)
                done += size
                progress(done)
            if written.issuperset(files):
                return
            files = [one for one in listed() if one not in written]
        raise ConfigError(
            "The club writes its checkpoints faster than they can be copied. Back up to a faster disk, or when the "
            "training has ended. No backup was made or replaced."
        )


def _kept_files(path: Path, state: Path, above: tuple[Path, ...] = (), *, keys_only: bool = False) -> Iterator[Path]:
    """Yield the files at or below a path. `above` are the real places of the folders that lead to it."""
    if _is_left_out(path.relative_to(state).parts, (*LEFT_OUT, *NOT_WITH_KEYS) if keys_only else LEFT_OUT):
        return
    if path.is_file():
        yield path
    elif path.is_dir() and (real := path.resolve()) not in above:
        try:
            inside = sorted(path.iterdir())
        except FileNotFoundError:  # a newer checkpoint has replaced it
            return
        except OSError as error:
            raise ConfigError(f"{path} cannot be read: {error.strerror}. No backup was made or replaced.") from None
        for one in inside:
            yield from _kept_files(one, state, (*above, real), keys_only=keys_only)
    elif path.is_symlink() and not path.exists() and not (keys_only and path.name in (KEPT, DATA)):
        raise ConfigError(f"{path} is a link to {path.readlink()}, which is not there. Connect that disk first.")


def _is_left_out(parts: tuple[str, ...], left_out: Sequence[str] = LEFT_OUT) -> bool:
    own = glob.escape(parts[2]) if len(parts) > 2 else ""
    patterns = (one.format(own=own).split("/") for one in left_out)
    is_named = any(len(one) == len(parts) and all(map(fnmatchcase, parts, one, strict=False)) for one in patterns)
    return is_named or fnmatchcase(parts[-1], TEMPORARY)


def _folders_of(files: Sequence[Path]) -> set[Path]:
    return {folder.resolve() for folder in {one.parent for one in files}}


def _sizes(files: Sequence[Path]) -> Iterator[tuple[Path, int]]:
    for path in files:
        with contextlib.suppress(FileNotFoundError):
            yield path, path.stat().st_size


def _check_room(path: Path, needed: int) -> None:
    if needed > FAT_BYTES and _file_system(path.parent) in ("vfat", "msdos"):
        raise _too_large(path, needed)
    if needed > (free := free_bytes(path.parent)):
        beside = " beside the earlier one, which stays until the new one is whole" if path.exists() else ""
        raise ConfigError(
            f"The backup needs {filesize.decimal(needed)}{beside}, but {path.parent} has "
            f"{filesize.decimal(free)} free. Make room there, or name a file on a larger disk."
        )


def _file_system(folder: Path) -> str:
    mounts = {Path(one.mountpoint): one.fstype for one in psutil.disk_partitions(all=True)}
    real = folder.resolve()
    return next((mounts[one] for one in (real, *real.parents) if one in mounts), "")


def _too_large(path: Path, needed: int) -> ConfigError:
    return ConfigError(
        f"{path.parent} takes no file of {filesize.decimal(needed)}. FAT32, which many USB sticks have, ends at 4 GiB: "
        "format the stick as exFAT, or name a file on another disk."
    )


def _check_replaceable(path: Path, files: Sequence[Path], *, keys_only: bool) -> None:
    """Somebody who types `backup` for `restore` on a new machine must not lose the only copy of a key."""
    here = {one.read_bytes() for one in files if one.name in KEY_FILES}
    with path.open("rb") as file:
        try:
            entries = _listing(file, path).entries
        except ConfigError:
            raise ConfigError(f"{path} exists, and is no backup of Tessera. Name another file.") from None
        if keys_only and any(one.name.endswith((".distcp", ".state")) for one in entries):
            raise ConfigError(
                f"{path} is a backup with weights, which one of only the keys would replace. Name another."
            )
        for key in filter(_is_key, entries):
            with contextlib.suppress(zipfile.BadZipFile):  # a damaged key opens nothing
                if b"".join(content(file, key)) not in here:
                    raise ConfigError(
                        f"{path} has a key that this machine lacks ({key.name}). Restore it, or name another file."
                    )


def _is_key(entry: Entry) -> bool:
    return PurePosixPath(entry.name).name in KEY_FILES


def _listing(file: BinaryIO, path: Path) -> Listing:
    """Return the files of a backup, without its index. Raises ConfigError for any other file, and OSError."""
    found = listing(file)
    entries = [one for one in found.entries if one.name != INDEX and not one.name.endswith("/")]
    for one in entries:
        parts = PurePosixPath(one.name).parts
        if not parts or parts[0] not in ("joined", *OTHER_STATE) or ".." in parts or "\0" in one.name:
            raise _no_backup(path, f"it has the file {one.name[:80]!r}")
    if not entries:
        raise _no_backup(path, "none of its files can be found")
    index = next((one for one in found.entries if one.name == INDEX and one.size <= 1 << 16), None)
    try:
        version = json.loads(b"".join(content(file, index)))["format"] if index else FORMAT
    except zipfile.BadZipFile:  # the other files have checksums of their own
        version = FORMAT
    except ValueError, LookupError, TypeError:
        raise _no_backup(path, "its index names no format") from None
    if version != FORMAT:
        raise ConfigError(f"{path} is a backup of a later version of Tessera. Install that version.")
    return Listing(entries, [] if INDEX in found.lost else found.lost, found.is_complete)


def _no_backup(path: Path, reason: str) -> ConfigError:
    return ConfigError(f"{path} is damaged, or no file of `tessera backup` ({reason}). Nothing was changed.")


@dataclass
class Restored:
    """What a restore has done."""

    clubs: list[Path] = field(default_factory=list)
    """The folders that were not here."""
    added: dict[Path, int] = field(default_factory=dict)
    """For each folder that was here, the number of files that only the backup had."""
    keys: list[str] = field(default_factory=list)
    """The names of the trustee keys that were not here."""
    mended: list[Path] = field(default_factory=list)
    """The files that were here, but damaged."""
    api_keys: RestoredKeys = field(default_factory=RestoredKeys)
    grants: int = 0
    """The number of grants whose spent scores only the backup knew."""

    @property
    def old_logs(self) -> list[Path]:
        """The folders of the clubs whose members and trustees are now those of the backup."""
        return [*self.clubs, *(one.parent for one in self.mended if one.name == HEAD)]


class PartlyRestoredError(ConfigError):
    """A backup is damaged, and all that is whole in it was restored. `missing` has the names of the other files."""

    def __init__(self, message: str, restored: Restored | None = None, missing: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.restored = restored or Restored()
        self.missing = list(missing)


def restore_backup(path: Path, progress: Progress = lambda done, total: None) -> Restored:
    """Bring back what this machine lacks. Of the files that are here, only those that cannot be read are replaced.

    What either side has revoked stays revoked.

    Raises PartlyRestoredError after restoring the rest of a damaged backup, ConfigError and OSError.
    """
    state = state_folder()
    state.mkdir(mode=0o700, parents=True, exist_ok=True)
    restored = Restored()
    with tempfile.TemporaryDirectory(prefix="restoring-", dir=state) as name:
        unpacked = Path(name)
        missing, is_complete = _unpack(path, unpacked, progress)
        clubs = {one: state / one.relative_to(unpacked) for one in sorted(unpacked.glob("joined/*/*"))}
        restored.mended = _mend(unpacked, state, clubs)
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
            if (here / IN_PART).exists():
                restored.added[here] = _move_missing(saved, here)
            elif (here / here.name).is_dir():
                restored.added[here] = sum(_move_missing(saved / part, here / part) for part in ADDED)
                keys = (one.relative_to(saved) for pattern in ("*/*.key", "*/*.pem") for one in saved.glob(pattern))
                lost = [str(one) for one in keys if (here / one).parent.is_dir()]  # by a damaged backup
                for part in (NOTICE, COMMAND, HOST_CONFIG, HOST_FILES, *lost):
                    _move_missing(saved / part, here / part)
            else:
                _move_missing(saved, here)
                restored.clubs.append(here)
                with atomic_write(here / RESTORED) as file:  # synced, as the restored files are
                    file.write("".join(f"{one.name}\n" for one in sorted(here.glob(f"{TICKETS}/*"))).encode())
                if missing or not is_complete:
                    with atomic_write(here / IN_PART):
                        pass
        restored.grants = restore_spent_scores(unpacked / GRANTS, state / GRANTS)
        is_damaged = _is_unreadable(state / API_KEYS)
        restored.api_keys = restore_api_keys(unpacked / API_KEYS, state / API_KEYS, is_damaged=is_damaged)
    if missing or not is_complete:
        lacks = [f"{name} is missing." for name in missing]
        lacks += ["Its end is missing, with an unknown number of files."] * (not is_complete)
        text = "\n".join([f"{path} is damaged. All that is whole in it was restored.", *lacks])
        raise PartlyRestoredError(
            f"{text}\nRestore an older backup, too, before you start: it adds what is missing.", restored, missing
        )
    return restored


def _unpack(path: Path, folder: Path, progress: Progress) -> tuple[list[str], bool]:
    """Unpack what is whole, the keys first. Return the names of the other files, and whether these are all."""
    with path.open("rb") as archive:
        found = _listing(archive, path)
        total = sum(one.size for one in found.entries)
        if total > (free := free_bytes(folder)):
            raise ConfigError(
                f"{path} needs {filesize.decimal(total)} in {folder.parent}, which has {filesize.decimal(free)}."
            )
        missing = list(found.lost)
        done = 0
        for entry in sorted(found.entries, key=_is_key, reverse=True):
            target = folder / entry.name
            _make_private(target.parent)
            try:
                with atomic_write(target) as file:
                    file.writelines(content(archive, entry))
                if BY_TIME in target.parts:
                    os.utime(target, (entry.modified, entry.modified))
            except (zipfile.BadZipFile, OSError) as error:
                if isinstance(error, OSError) and error.errno != errno.EIO:  # that is a bad place on the stick
                    raise
                missing.append(entry.name)
            done += entry.size
            progress(done, total)
    return sorted(missing), found.is_complete


def _mend(unpacked: Path, state: Path, clubs: Mapping[Path, Path]) -> list[Path]:
    """Replace the keys, certificates and settings that cannot be read here, and return them.

    An old vote must never come back in this way, and the keepers repair checkpoints themselves.
    """
    saved = list(unpacked.glob(f"trustees/*/{KEY_FILE}"))
    for folder, here in clubs.items():
        if not _is_another(folder, here):
            saved += [one for pattern in ("*.json", "*.yaml", "*/*.key", "*/*.pem") for one in folder.glob(pattern)]
    mended = []
    for one in saved:
        if _is_unreadable(here := state / one.relative_to(unpacked)) and not _is_unreadable(one):
            with atomic_write(here) as file:
                file.write(one.read_bytes())
            mended.append(here)
    return mended


def _is_unreadable(path: Path) -> bool:
    """Whether a file is empty or zeroed, as after a power cut, or is JSON that does not parse."""
    if not path.is_file():
        return False
    data = path.read_bytes()
    try:
        if path.suffix == ".json":
            json.loads(data)
    except ValueError:
        return True
    return not data.strip(b"\0")


def _make_private(folder: Path) -> None:
    for one in reversed([folder, *folder.parents]):
        if not one.is_dir():
            one.mkdir(mode=0o700)


def _is_another(saved: Path, here: Path) -> bool:
    """Whether a folder has the name of the saved one but another key, as after a command that came before a restore."""
    keys = [folder / folder.name / "identity.key" for folder in (saved, here)]
    are_keys = all(one.exists() and not _is_unreadable(one) for one in keys)
    return are_keys and keys[0].read_bytes() != keys[1].read_bytes()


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
    if same is None:
        mark_restored(target)
    return [] if same else [saved.name]


def _move_missing(saved: Path, here: Path) -> int:
    """Move the files of a folder, or one file, to where they are missing, and return their number."""
    if saved.is_dir() and here.is_dir():
        return sum(_move_missing(one, here / one.name) for one in sorted(saved.iterdir()))
    if not saved.exists() or os.path.lexists(here):
        return 0
    count = sum(one.is_file() for one in saved.rglob("*")) if saved.is_dir() else 1
    _make_private(here.parent)
    shutil.move(saved, here)  # a link may lead to another disk
    return count
