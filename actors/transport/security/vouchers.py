"""Vouchers: the run's owner lets somebody join whose key does not exist yet.

A voucher is an intermediate certificate with its private key. Whoever has it signs a certificate for a key of its own,
which never leaves its machine. All keys that are certified with one voucher have its name, and count as one ticket: the
run gives a stage to the first of them only.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from actors.transport.security.identity import CERTIFICATE_ERRORS, GROUP_URI, Identity, Owner, certificate
from actors.transport.wire.errors import IdentityError

_RAW = (serialization.Encoding.Raw, serialization.PublicFormat.Raw)


@dataclass(frozen=True)
class Voucher:
    """Lets its holder join a run once."""

    certificate: bytes
    """Of the voucher's key, signed by the run's owner; DER."""
    key: bytes
    """The private key, 32 bytes."""

    @classmethod
    def issue(cls, owner: Owner, name: str, run_id: str, days: int, group: str = "") -> Voucher:
        """Return a voucher for a participant of this name. Raises IdentityError for a name that is too long.

        group: hex digits; vouchers with the same ones count as one holder of the model.
        """
        key = Ed25519PrivateKey.generate()
        public = key.public_key().public_bytes(*_RAW)
        pem = owner.issue(public, name, run_id, days, signs=True, group=group)
        der = x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.DER)
        return cls(der, key.private_bytes_raw())

    @property
    def expiry(self) -> datetime:
        """When it and all certificates that it signs end, in UTC."""
        return self._read().not_valid_after_utc

    @property
    def beginning(self) -> datetime:
        """A day before it was made, in UTC."""
        return self._read().not_valid_before_utc

    def check(self, authority: bytes) -> None:
        """Raise ValueError unless the run's owner has issued it, whose certificate is `authority` (DER)."""
        try:
            self._read().verify_directly_issued_by(x509.load_der_x509_certificate(authority))
        except CERTIFICATE_ERRORS:
            raise ValueError("the run's owner has not made it") from None

    def _read(self) -> x509.Certificate:
        """Return its certificate. Raises ValueError."""
        try:
            return x509.load_der_x509_certificate(self.certificate)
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
        ends = min(own.not_valid_after_utc, datetime.now(UTC) + timedelta(days=3650))
        issued = certificate(own.subject, subject_key, own.subject, key, ends)
        chain = [issued, own]
        identity.install(b"".join(one.public_bytes(serialization.Encoding.PEM) for one in chain), ca_pem)


def ticket_of(voucher: x509.Certificate) -> str:
    """Return what stands for a voucher in decisions: a hash of its public key, after `group/` if it has one."""
    raw = voucher.public_key().public_bytes(*_RAW)
    names = [
        name for one in voucher.extensions if isinstance(one.value, x509.SubjectAlternativeName) for name in one.value
    ]
    groups = [str(name.value).removeprefix(GROUP_URI) for name in names]
    return "/".join([*groups, hashlib.blake2b(raw, digest_size=16).hexdigest()])
