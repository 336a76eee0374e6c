"""Vouchers: the run's owner lets a participant join whose key does not exist yet.

A voucher is an intermediate certificate with its private key. Its holder signs a certificate for a key of its own,
which never leaves its machine. All keys that are certified with one voucher have its name, and count as one ticket: the
run gives a stage to the first of them only.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import pairwise

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from actors.transport.security.delegate import Delegate
from actors.transport.security.identity import (
    CERTIFICATE_ERRORS,
    DAYS,
    GROUP_URI,
    RAW,
    Identity,
    Owner,
    certificate,
    chain_as_der,
    read_chain,
)
from actors.transport.wire.errors import IdentityError


@dataclass(frozen=True)
class Voucher:
    """Lets its holder join a run once."""

    certificate: bytes
    """Of the voucher's key, and after it that of the delegate that has signed it, if any; DER."""
    key: bytes
    """The private key, 32 bytes."""

    @classmethod
    def issue(cls, owner: Owner | Delegate, name: str, run_id: str, days: int, group: str = "") -> Voucher:
        """Return a voucher for a participant of this name. Raises IdentityError for a name that is too long.

        group: up to 16 hex digits; vouchers with the same ones count as one holder of the model.
        """
        key = Ed25519PrivateKey.generate()
        public = key.public_key().public_bytes(*RAW)
        pem = owner.issue(public, name, run_id, days, levels=1, group=group)
        return cls(chain_as_der(pem), key.private_bytes_raw())

    @property
    def expiry(self) -> datetime:
        """When it and all certificates that it signs end, in UTC."""
        return self._read().not_valid_after_utc

    @property
    def beginning(self) -> datetime:
        """A day before it was made, in UTC."""
        return self._read().not_valid_before_utc

    def check(self, authority: bytes) -> None:
        """Raise ValueError unless it goes back to the run's owner, whose certificate is `authority` (DER)."""
        try:
            for issued, issuer in pairwise([*read_chain(self.certificate), x509.load_der_x509_certificate(authority)]):
                issued.verify_directly_issued_by(issuer)
        except CERTIFICATE_ERRORS:
            raise ValueError("the run's owner has not made it") from None

    def _read(self) -> x509.Certificate:
        """Return its certificate. Raises ValueError."""
        try:
            return read_chain(self.certificate)[0]
        except CERTIFICATE_ERRORS as error:
            raise ValueError(str(error)) from None

    def redeem(self, identity: Identity, ca_pem: bytes) -> None:
        """Certify an identity's key, and install the certificate. Raises IdentityError if the voucher is not valid."""
        try:
            own = self._read()
            key = Ed25519PrivateKey.from_private_bytes(self.key)
        except ValueError as error:
            raise IdentityError(f"the voucher is damaged: {error}") from None
        subject_key = Ed25519PublicKey.from_public_bytes(identity.public_key)
        ends = datetime.now(UTC) + timedelta(days=DAYS)  # the voucher ends earlier, and can be renewed
        chain = [certificate(own.subject, subject_key, own.subject, key, ends), *read_chain(self.certificate)]
        identity.install(b"".join(one.public_bytes(serialization.Encoding.PEM) for one in chain), ca_pem)


def ticket_of(voucher: x509.Certificate) -> str:
    """Return what stands for a voucher in decisions: a hash of its public key, after `group/` if it has one.

    Raises ValueError for a key or a group that `Voucher.issue` does not make: a delegate can sign anything.
    """
    if not isinstance(key := voucher.public_key(), Ed25519PublicKey):
        raise ValueError("the voucher has no Ed25519 key")
    raw = key.public_bytes(*RAW)
    names = [
        name for one in voucher.extensions if isinstance(one.value, x509.SubjectAlternativeName) for name in one.value
    ]
    groups = [str(name.value).removeprefix(GROUP_URI) for name in names]
    if groups and not re.fullmatch("[0-9a-f]{1,16}", "/".join(groups)):
        raise ValueError("the voucher has an invalid group")
    return "/".join([*groups, hashlib.blake2b(raw, digest_size=16).hexdigest()])
