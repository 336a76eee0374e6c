"""A contributor's account: a key and a public name, which are the same in all open runs and on all its machines."""

from __future__ import annotations

import secrets
import unicodedata
from dataclasses import dataclass

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from actors.participant.storage.state_dir import state_folder
from actors.transport.security.identity import Identity
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.user_folders import absolute_path
from orchestrator.config.run_config import ConfigError
from orchestrator.open_run.admission.door import account_id
from orchestrator.open_run.admission.messages import name_error
from orchestrator.run.local.shared_home import in_turn
from orchestrator.run.participants.names import participant_names

NAME = "name: "
"""Begins the first line of the key's file, so that one file moves an account to another machine."""


@dataclass(frozen=True)
class Account:
    """Who gets the credit for this machine's work."""

    name: str
    identity: Identity

    @property
    def id(self) -> str:
        """What stands for it in decisions."""
        return account_id(self.identity.peer_id)


def stored_account(file: str = "") -> Account | None:
    """Return the account in a key file, by default this user's; None if the user has none. Raises ConfigError."""
    path = absolute_path(file, "--account") if file else state_folder() / "account" / "identity.key"
    if not file and not path.exists():
        return None
    try:
        text = path.read_text("utf-8-sig")
        key = serialization.load_pem_private_key(text[text.index("-----BEGIN") :].encode(), None)
    except (OSError, ValueError, TypeError) as error:
        why = error.strerror if isinstance(error, OSError) else "it has no key"
        raise ConfigError(f"The account in {path} cannot be used: {why}.") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise ConfigError(f"{path} has another kind of key than an account.")
    name = text.splitlines()[0].removeprefix(NAME).strip() if text.startswith(NAME) else ""
    return Account(name, Identity(state_folder() / "account", key))


def own_account(name: str = "", file: str = "") -> Account:
    """Return and keep this user's account under this name: a new one, or that of a key file. Raises ConfigError."""
    folder = state_folder() / "account"
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with in_turn(folder / "turn.lock"):  # the nodes of a job start together, and must not each make a key
        return _kept_account(name, file)


def _kept_account(name: str, file: str) -> Account:
    own = stored_account()
    given = stored_account(file) if file else own
    if own is not None and given is not None and own.id != given.id:
        raise ConfigError(
            f"This user is {own.name} already, with another key. Move {own.identity.key_path} away to use --account."
        )
    name = unicodedata.normalize("NFC", name) or (given.name if given else "")
    name = name or participant_names(secrets.token_hex(8), 1)[0]
    if wrong := name_error(name):
        raise ConfigError(f"--name: {wrong}.")
    identity = given.identity if given else Identity(state_folder() / "account", Ed25519PrivateKey.generate())
    is_kept = own is not None and own.name == name and not identity.key_path.stat().st_mode & 0o077
    if not is_kept:  # over NFS, another node cannot finish reading a file that is replaced
        with atomic_write(identity.key_path) as output:
            output.write(f"{NAME}{name}\n".encode() + identity.private_pem)
    return Account(name, identity)
