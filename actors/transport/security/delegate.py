"""Delegates: people whom the run's owner allows to make tickets. They can neither revoke nor delegate further."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from actors.transport.security.identity import DAYS, Identity, Owner, certificate, read_key, subject_name
from actors.transport.wire.errors import IdentityError

_NAME = re.compile("[a-z][a-z0-9]{0,15}")


class Delegate:
    """A key with an intermediate certificate. The names of its tickets begin with its own and an underscore.

    Raises IdentityError if the folder is not that of a delegate of this run.
    """

    def __init__(self, folder: Path, run_id: str) -> None:
        self._key = read_key(folder / "identity.key")
        identity = Identity(folder, self._key)
        try:
            self.name = identity.name
            self.ca_pem, self._pem = identity.ca_path.read_bytes(), identity.cert_path.read_bytes()
            self._certificate = x509.load_pem_x509_certificate(self._pem)
        except (OSError, ValueError) as error:
            raise IdentityError(f"{folder} is damaged: {error}") from None
        if self._certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.path_length != 1:
            raise IdentityError(f"{folder} has the key of a participant, not that of a delegate")
        if self._certificate.subject != subject_name(self.name, run_id):
            raise IdentityError(f"{self.name} is a delegate of another run than {run_id}")

    @classmethod
    def create(cls, owner: Owner, name: str, run_id: str, folder: Path) -> Delegate:
        """Write a new folder. Raises IdentityError for an unusable name, or if the folder exists."""
        if not _NAME.fullmatch(name):
            raise IdentityError(f"{name!r} cannot name a delegate; use a small letter, and up to 15 more or digits")
        if folder.exists():
            raise IdentityError(f"{folder} exists; name a new folder")
        identity = Identity.load_or_create(folder)
        identity.install(owner.issue(identity.public_key, name, run_id, levels=2), owner.ca_pem)
        return cls(folder, run_id)

    def issue(
        self, public_key: bytes, name: str, run_id: str, days: int = DAYS, *, levels: int = 0, group: str = ""
    ) -> bytes:
        """Return what `Owner.issue` does, and this delegate's certificate after it."""
        issuer = self._certificate.subject
        key, ends = Ed25519PublicKey.from_public_bytes(public_key), datetime.now(UTC) + timedelta(days=days)
        issued = certificate(subject_name(name, run_id), key, issuer, self._key, ends, levels=levels, group=group)
        return issued.public_bytes(serialization.Encoding.PEM) + self._pem
