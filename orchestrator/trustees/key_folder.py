"""A person's key on this machine, and the record of what it has given as a trustee."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from pydantic import TypeAdapter

from actors.participant.storage.state_dir import state_folder
from actors.transport.security.identity import check_private
from actors.transport.wire.errors import IdentityError
from checkpoint import mailbox
from checkpoint.format.hashing import digest
from checkpoint.format.holdings import Holding, Holdings
from checkpoint.format.seal import KEY_NAME, OWNER, SealTerms
from checkpoint.format.strict_json import MalformedError
from checkpoint.sealing.format.keys import SECRET_BYTES, PrivateKey
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.file_lock import FileLock
from checkpoint.storage.user_folders import absolute_path
from orchestrator.config.job_files import check_outside_job

KEY_FILE = "trustee.key"
PLAYED = "played"
LOCK_S = 30.0


class TrusteeError(ValueError):
    """A key, request or approval cannot be used."""


def folder_of(key: str) -> Path:
    """Return the folder of a key that a user has named: by a name, or by a path with a slash. Raises ValueError."""
    folder = absolute_path(key, "The key's folder") if "/" in key else state_folder() / "trustees" / key
    return folder.parent if folder.name == KEY_FILE else folder


@dataclass(frozen=True)
class KeyFolder:
    """Whoever has a copy of the folder is this trustee."""

    path: Path
    key: PrivateKey

    @classmethod
    def load(cls, key: str) -> KeyFolder:
        """Return the key of this name or folder. Raises TrusteeError, OSError."""
        path = folder_of(key) / KEY_FILE
        if not path.is_file():
            command = f"tessera trustee key {shlex.quote(key)}"
            raise TrusteeError(f"There is no key in {path.parent}. `{command}` makes one.")
        try:
            check_private(path)
            with path.open("rb") as file:
                fields = mailbox.open_document("trustee-key", file.read(1 << 16))
            found = PrivateKey(fields.name("name", KEY_NAME), mailbox.binary(fields, "secret"))
            if len(found.secret) != SECRET_BYTES or str(found.public) != fields.text("public", 256):
                raise MalformedError("characters are missing or changed")
        except IdentityError as error:
            raise TrusteeError(f"{error}.") from None
        except MalformedError as error:
            raise TrusteeError(f"{path} is no key of a trustee: {error}. Restore it from your copy.") from None
        return cls(path.parent, found)

    @classmethod
    def load_or_create(cls, key: str) -> KeyFolder:
        """Return the key of this name or folder, which is made if there is none. Raises TrusteeError, OSError."""
        folder = folder_of(key)
        if not (folder / KEY_FILE).exists():
            if not KEY_NAME.fullmatch(folder.name if "/" in key else key):
                raise TrusteeError(f"{key[-80:]!r} cannot name a key. Use up to 32 letters, digits, _ and -.")
            check_outside_job("KEY", key if "/" in key else folder)
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            with _locked(folder):  # a key that replaces another one loses its checkpoints
                if not (folder / KEY_FILE).exists():
                    new = PrivateKey(folder.name)
                    fields = {"name": new.name, "secret": new.secret.hex(), "public": str(new.public)}
                    with atomic_write(folder / KEY_FILE) as file:
                        file.write(mailbox.document("trustee-key", fields) + b"\n")
        return cls.load(key)

    @contextlib.contextmanager
    def given(self, terms: SealTerms) -> Iterator[Holdings]:
        """Yield what this trustee has given of a training run, in all its runs. Additions are on disk at the end.

        Raises TrusteeError, OSError.
        """
        path = self.path / f"given-{digest((terms.owner + terms.training).encode())[:16]}.json"
        with _locked(self.path):
            try:
                stored = mailbox.open_document("given", path.read_bytes()).take("holdings") if path.exists() else ()
                holdings = Holdings(TypeAdapter(tuple[Holding, ...]).validate_python(stored))
            except ValueError:
                raise TrusteeError(f"{path} is damaged. Restore it, or delete it to forget what was given.") from None
            before = holdings.entries
            yield holdings
            if holdings.entries != before:
                with atomic_write(path) as file:
                    file.write(mailbox.document("given", {"holdings": list(map(asdict, holdings.entries))}))


def own_key() -> KeyFolder | None:
    """Return the key `owner`, if this machine has it. Raises like `KeyFolder.load`."""
    return KeyFolder.load(OWNER) if (folder_of(OWNER) / KEY_FILE).exists() else None


def local_keys(member: Path | None = None) -> Iterator[KeyFolder]:
    """Yield all readable keys in this user's state directory, or in the one that has a `member`'s folder of a club.

    Raises ValueError without a home.
    """
    for path in sorted(((member.parents[2] if member else state_folder()) / "trustees").glob(f"*/{KEY_FILE}")):
        with contextlib.suppress(TrusteeError, OSError):  # it may be of another training run, whose commands say so
            yield KeyFolder.load(str(path.parent))


def own_public_key() -> str:
    """Return the public half of `own_key` as text; empty if there is no such key."""
    return str(own.key.public) if (own := own_key()) is not None else ""


def played_key(name: str) -> KeyFolder:
    """Return a key that a config names without its public key. From now on, the user's runs answer for it."""
    folder = KeyFolder.load_or_create(name)
    (folder.path / PLAYED).touch()
    return folder


def played_keys() -> list[KeyFolder]:
    """Return all keys of `played_key`. Raises like `KeyFolder.load`."""
    marks = sorted((state_folder() / "trustees").glob(f"*/{PLAYED}"))
    return [KeyFolder.load(mark.parent.name) for mark in marks if mark.with_name(KEY_FILE).exists()]


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    lock = FileLock(folder / "lock")
    if not lock.wait(LOCK_S):
        raise TrusteeError(f"Another process has locked {folder} for more than {LOCK_S:.0f} s.")
    try:
        yield
    finally:
        lock.release()
