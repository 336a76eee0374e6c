"""Leaves the files of a club's log at its relays, and fetches the others'. So trustees can vote while no job runs.

A letter is encrypted for the trustees, and signed by its sender's machine. The files in it are checked by their
readers, as after any copy.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgpack
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from pydantic import TypeAdapter

from actors.club.courier import Needs, Piece, PostOffice
from actors.nat.tunnel.held_mail import MAX_LETTER_BYTES
from actors.participant.storage.state_dir import mail_folder
from actors.transport.security.identity import Identity, is_signed
from actors.unpacking import unpack_untrusted
from checkpoint import mailbox
from checkpoint.sealing.format.keys import PrivateKey, PublicKey
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.moved_relay import present_relays
from orchestrator.club.log.head import stored_head
from orchestrator.club.network.asking import Network
from orchestrator.trustees.key_folder import local_keys

log = logging.getLogger("tessera.hosting")
_CONTEXT = b"tessera/relay-mail/1\n"
_NONCE = bytes(12)
"""Each letter has a key of its own."""
_BYTES_PER_TRUSTEE = 128
_SPARE_BYTES = 1024
_URGENT = ("-word-", "-ended-", "-stopped-", "-head", "/charter-")
"""The files that a letter takes first. Promises and votes travel again once the jobs run."""


@dataclass(frozen=True)
class _Letter:
    keys: tuple[bytes, ...]
    """The key of `files`, encrypted for each trustee."""
    files: bytes
    signature: bytes


_LETTER = TypeAdapter(_Letter)
_FILES = TypeAdapter(dict[str, bytes])


def exchange_at_relays(club: ClubFolder, network: Network) -> bool:
    """Return whether a relay now holds this member's mail. Raises ValueError and OSError for its own folder."""
    head = stored_head(club.folder)
    if head is None or not club.notice.relays:
        return False
    state = head.state
    identity = Identity.load_or_create(club.folder / club.folder.name)
    mail = mail_folder(club.folder)
    own = PostOffice(mail)
    letter = _sealed(
        _files_to_send(Store.open(str(mail)), len(state.charter.trustees)), state.charter.trustees, identity
    )
    members = {seat.key for seat in state.charter.seats}
    keys = [folder.key for folder in local_keys(club.folder)]
    is_held = False
    for relay in present_relays(club):
        try:
            letters = network.exchange_at_relay(identity, relay, letter)
        except (OSError, ValueError) as error:  # it may be off
            log.info("The relay at %s holds no mail: %s", relay, error)
            continue
        is_held = True
        for sender in sorted(letters.keys() & members):
            files = _opened(letters[sender], sender, keys)
            of_log = (path for path in files if path.startswith(f"{mailbox.LOG}/"))
            lacking = Needs(state.entry).lacking(of_log, own.listing(is_whole=False))
            own.take(sender, (Piece(path, len(files[path]), 0, files[path]) for path in lacking))
    return is_held


def _files_to_send(store: Store, trustees: int) -> dict[str, bytes]:
    room = MAX_LETTER_BYTES - _SPARE_BYTES - trustees * _BYTES_PER_TRUSTEE
    files = {}
    for path in sorted(mailbox.listed(store, mailbox.LOG), key=_urgency):
        data = mailbox.read(store, path)
        if data and (size := len(path) + len(data) + 16) <= room:
            files[path] = data
            room -= size
    return files


def _urgency(path: str) -> int:
    return next((rank for rank, kind in enumerate(_URGENT) if kind in path), len(_URGENT))


def _sealed(files: Mapping[str, bytes], trustees: Sequence[str], identity: Identity) -> bytes:
    key = secrets.token_bytes(32)
    encrypted = AESGCM(key).encrypt(_NONCE, msgpack.packb(files), _CONTEXT)
    keys = tuple(PublicKey.parse(trustee).encrypt(key, _CONTEXT) for trustee in trustees)
    return bytes(msgpack.packb(_LETTER.dump_python(_Letter(keys, encrypted, identity.sign(_CONTEXT + encrypted)))))


def _opened(data: bytes, sender: str, own_keys: Sequence[PrivateKey]) -> dict[str, bytes]:
    """Return the files in a letter; none if it is damaged, forged, or not for this member."""
    with contextlib.suppress(ValueError, TypeError, InvalidTag, msgpack.exceptions.UnpackException):
        letter = _LETTER.validate_python(unpack_untrusted(data))
        keys = (own.decrypt(encrypted, _CONTEXT) for own in own_keys for encrypted in letter.keys)
        if is_signed(sender, _CONTEXT + letter.files, letter.signature) and (key := next(filter(None, keys), None)):
            return _FILES.validate_python(unpack_untrusted(AESGCM(key).decrypt(_NONCE, letter.files, _CONTEXT)))
    log.info("A letter of %s at the relay cannot be read here.", sender[:8])
    return {}
