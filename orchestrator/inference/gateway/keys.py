"""API keys: the owner's file with their hashes. A key itself is shown once, and stored nowhere."""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
import secrets
import unicodedata
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from actors.inference.accounting.key_list import MAX_KEYS, PREFIX
from actors.interface.tallies import MAX_ACCOUNT
from actors.participant.storage.state_dir import state_folder
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.file_lock import FileLock
from sharding.pretrained.wrong_files import WrongFileError, read_small_file

log = logging.getLogger("tessera.gateway")
MAX_FILE_BYTES = 64 << 20
FORMAT = "tessera.keys/1"
LOCK_S = 10.0


class KeyFileError(ValueError):
    """The file of API keys cannot be read or changed like this."""


@dataclass(frozen=True)
class ApiKey:
    """What is kept of a key."""

    name: str
    """The name under which the key's tokens are counted. A revoked key's name may be given again."""
    hash: str
    created: str
    revoked: str = ""
    restored: str = ""
    """When it has come from a backup. It may have been revoked since, so it is off until its owner confirms it."""

    @property
    def works(self) -> bool:
        """Whether requests with it are answered."""
        return not (self.revoked or self.restored)


def key_hash(key: str) -> str:
    """Return what stands for a key. A key has 256 random bits, so it needs neither salt nor a slow hash."""
    return hashlib.sha256(key.encode("utf-8", "replace")).hexdigest()


class KeyFile:
    """The keys for the runs that this user owns. Methods raise KeyFileError.

    Args:
        path: of the file; empty for the one in this user's state directory.
    """

    def __init__(self, path: str = "") -> None:
        self.path = Path(os.path.expanduser(path)).absolute() if path else state_folder() / "api-keys.json"
        self._version: tuple[int, ...] | None = None
        self._valid: Mapping[str, str] = {}

    def read(self) -> list[ApiKey]:
        """Return all keys, the oldest first."""
        try:
            stored = json.loads(read_small_file(self.path, MAX_FILE_BYTES))
            if stored["format"] != FORMAT:
                raise ValueError(f"it has the format {stored['format']!r}, and this Tessera reads {FORMAT}")
            keys = [ApiKey(**one) for one in stored["keys"]]
            if not all(isinstance(value, str) for key in keys for value in asdict(key).values()):
                raise ValueError("a value is no text")
        except FileNotFoundError:
            return []
        except (OSError, ValueError, TypeError, KeyError, RecursionError) as error:
            why = f"it lacks {error}" if isinstance(error, KeyError) else error
            why = f"it {error}" if isinstance(error, WrongFileError) else why
            raise KeyFileError(f"{self.path} cannot be read as a file of API keys: {why}.") from None
        return keys

    def valid(self) -> Mapping[str, str]:
        """Return hash -> name of the keys that work now; none while the file is damaged. Cheap, and never raises."""
        try:
            found = self.path.stat()
        except OSError:
            return {}
        if (version := (found.st_ino, found.st_mtime_ns, found.st_size)) != self._version:
            self._version = version
            self._valid = {}
            try:
                self._valid = {key.hash: key.name for key in self.read() if key.works}
            except KeyFileError as error:
                log.warning("No API key is accepted. %s", error)
        return self._valid

    def create(self, name: str) -> str:
        """Add a key and return it."""
        name = unicodedata.normalize("NFC", name).strip()
        if not 0 < len(name) <= MAX_ACCOUNT or not name.isprintable() or name.startswith((PREFIX, "(")):
            raise KeyFileError(
                f"A key's name has 1 to {MAX_ACCOUNT} printable characters, and begins with neither ( nor {PREFIX}."
            )
        key = PREFIX + secrets.token_hex(32)
        with self._changing() as keys:
            names = [one.name for one in keys if not one.revoked]
            if name in names:
                raise KeyFileError(f"There is a key named {name!r}. Revoke it first, or choose another name.")
            if len(names) >= MAX_KEYS:
                raise KeyFileError(f"There are {MAX_KEYS:,} keys, and no more are possible. Revoke some.")
            keys.append(ApiKey(name, key_hash(key), _now()))
        return key

    def revoke(self, name_or_key: str) -> str:
        """Take a key back for good; return its name."""
        given = unicodedata.normalize("NFC", name_or_key).strip()
        with self._changing() as keys:
            for place, key in enumerate(keys):
                if not key.revoked and (key.name == given or key.hash == key_hash(given)):
                    keys[place] = replace(key, revoked=_now())
                    return key.name
            what = "such key" if given.startswith(PREFIX) else f"key named {given!r}"
            raise KeyFileError(f"{self.path} has no {what} that works. `tessera keys list` shows them.")

    def suspend_all(self) -> list[str]:
        """Turn all keys off until `confirm`, as after a restore. Return their names."""
        with self._changing() as keys:
            keys[:] = [key if key.revoked else replace(key, restored=_now()) for key in keys]
            return [key.name for key in keys if not key.revoked]

    def confirm(self, name: str) -> None:
        """Let a restored key work again."""
        given = unicodedata.normalize("NFC", name).strip()
        with self._changing() as keys:
            for place, key in enumerate(keys):
                if key.name == given and not key.revoked:
                    keys[place] = replace(key, restored="")
                    return
            what = "such key" if given.startswith(PREFIX) else f"key named {given!r}"
            raise KeyFileError(f"{self.path} has no {what} to confirm. `tessera keys list` shows them.")

    def take_revocations(self, revocations: Mapping[str, str]) -> list[str]:
        """Revoke the keys that another copy has revoked, given hash -> time. Return the names of those that worked."""
        if not any(key.hash in revocations and not key.revoked for key in self.read()):
            return []
        names = []
        with self._changing() as keys:
            for place, key in enumerate(keys):
                if key.hash in revocations and not key.revoked:
                    keys[place] = replace(key, revoked=revocations[key.hash])
                    names.append(key.name)
        return names

    @contextlib.contextmanager
    def _changing(self) -> Iterator[list[ApiKey]]:
        """Yield the keys, and write them afterwards. Without the lock, a new key could undo a revocation."""
        lock = FileLock(self.path.with_name(f"{self.path.name}.lock"))
        try:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not lock.wait(LOCK_S):
                raise KeyFileError(f"Another command has been changing {self.path} for {LOCK_S:g} s.")
            try:
                keys = self.read()
                yield keys
                with atomic_write(self.path, 0o600) as file:
                    file.write(json.dumps({"format": FORMAT, "keys": [*map(_stored, keys)]}, indent=1).encode() + b"\n")
            finally:
                lock.release(delete=True)
        except OSError as error:
            raise KeyFileError(f"{self.path} cannot be written: {error.strerror or error}.") from None


def _stored(key: ApiKey) -> dict[str, str]:
    """Return a key's entry. A release that does not know `restored` refuses a file with it, and so accepts no key."""
    return {name: value for name, value in asdict(key).items() if value or name != "restored"}


def _now() -> str:
    return f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
