"""Vouchers: the run's owner lets a participant join whose key does not exist yet.

A voucher is an intermediate certificate with its private key. With it, a guest certifies a key of its own, which
never leaves its machine. All keys that are certified with one voucher have its name, and count as one ticket: the run
gives a stage to the first of them only. A *delegate* is a person whom the owner lets make vouchers.

    owner -> voucher "bob" -> the guest's own key "bob"                              each signs the next
    owner -> delegate "ada" -> voucher "ada_bob" -> the guest's own key "ada_bob"

One party may hold only a share of the model, and two optional labels in a certificate say who counts as one party. The
*group* is a hex id that several vouchers share. The *holder* names a site or delegate, such as `site-NAME`. It counts
instead of the group, and only the owner can set it.

Only the owner can renew a ticket, because any member could otherwise keep an expired key in the run. A revocation names
a certificate and spreads by gossip, so it needs no decision.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from actors.transport.security.identity import (
    CERTIFICATE_ERRORS,
    CLOCK_SLACK,
    DAYS,
    GROUP_URI,
    HOLDER_URI,
    RAW,
    Identity,
    Owner,
    certificate,
    chain_as_der,
    read_chain,
    read_key,
    subject_name,
)
from actors.transport.wire.errors import IdentityError

_NAME = re.compile("[a-z][a-z0-9]{0,15}")
SEPARATE = "separate"
"""Replaces the holder in a delegate's certificate if each of its tickets has a model share of its own."""


class Delegate:
    """A person whom the run's owner allows to make tickets, but neither to revoke nor to delegate further.

    A key with an intermediate certificate. The names of its tickets begin with its own and an underscore.

    Raises IdentityError if the folder is not that of a delegate of this run.
    """

    def __init__(self, folder: Path, run_id: str) -> None:
        self._key = read_key(folder / "identity.key")
        identity = Identity(folder, self._key)
        try:
            self.name = identity.name
            self.ca_pem = identity.ca_path.read_bytes()
            self._pem = identity.cert_path.read_bytes()
            self._certificate = x509.load_pem_x509_certificate(self._pem)
        except (OSError, ValueError) as error:
            raise IdentityError(f"{folder} is damaged: {error}") from None
        if self._certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.path_length != 1:
            raise IdentityError(f"{folder} has the key of a participant, not that of a delegate")
        if self._certificate.subject != subject_name(self.name, run_id):
            raise IdentityError(f"{self.name} is a delegate of another run than {run_id}")

    @classmethod
    def create(cls, owner: Owner, name: str, run_id: str, folder: Path, *, separate: bool = False) -> Delegate:
        """Write a new folder. Raises IdentityError for an unusable name, or if the folder exists.

        separate: each of its tickets has a share of the model, and not all together.
        """
        if not _NAME.fullmatch(name):
            raise IdentityError(f"{name!r} cannot name a delegate; use a small letter, and up to 15 more or digits")
        if folder.exists():
            raise IdentityError(f"{folder} exists; name a new folder")
        identity = Identity.load_or_create(folder)
        issued = owner.issue(identity.public_key, name, run_id, levels=2, holder=SEPARATE if separate else "")
        identity.install(issued, owner.ca_pem)
        return cls(folder, run_id)

    def issue(
        self, public_key: bytes, name: str, run_id: str, days: int = DAYS, *, levels: int = 0, group: str = ""
    ) -> bytes:
        """Return what `Owner.issue` does, and this delegate's certificate after it."""
        issuer = self._certificate.subject
        key = Ed25519PublicKey.from_public_bytes(public_key)
        ends = datetime.now(UTC) + timedelta(days=days)
        issued = certificate(subject_name(name, run_id), key, issuer, self._key, ends, levels=levels, group=group)
        return issued.public_bytes(serialization.Encoding.PEM) + self._pem


@dataclass(frozen=True)
class Voucher:
    """Lets one guest join a run."""

    certificate: bytes
    """The certificate of the voucher's key, and after it that of the delegate that has signed it, if any; DER."""
    key: bytes
    """The private key, 32 bytes."""

    @classmethod
    def issue(
        cls, owner: Owner | Delegate, name: str, run_id: str, days: int, group: str = "", holder: str = ""
    ) -> Voucher:
        """Return a voucher for a participant of this name. Raises IdentityError for a name that is too long.

        group: up to 16 hex digits; vouchers with the same ones count as one party.
        holder: see `Owner.issue`. Raises IdentityError if a delegate names one.
        """
        key = Ed25519PrivateKey.generate()
        public = key.public_key().public_bytes(*RAW)
        if isinstance(owner, Owner):
            pem = owner.issue(public, name, run_id, days, levels=1, group=group, holder=holder)
        elif holder:
            raise IdentityError("only the run's owner can add a ticket to a site")
        else:
            pem = owner.issue(public, name, run_id, days, levels=1, group=group)
        return cls(chain_as_der(pem), key.private_bytes_raw())

    @property
    def expiry(self) -> datetime:
        """When the voucher expires, and with it all certificates that it signs, in UTC."""
        return self._read().not_valid_after_utc

    @property
    def beginning(self) -> datetime:
        """When the voucher became valid, which is a day before it was made, in UTC."""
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
        identity.install(b"".join(cert.public_bytes(serialization.Encoding.PEM) for cert in chain), ca_pem)


def ticket_of(voucher: x509.Certificate) -> str:
    """Return a voucher's ticket id, as decisions name it: a hash of its public key, after `group/` if it has one.

    Raises ValueError for a key or a group that `Voucher.issue` does not make, since a delegate can sign anything.
    """
    if not isinstance(key := voucher.public_key(), Ed25519PublicKey):
        raise ValueError("the voucher has no Ed25519 key")
    raw = key.public_bytes(*RAW)
    groups = [name.removeprefix(GROUP_URI) for name in _other_names(voucher) if not name.startswith(HOLDER_URI)]
    if groups and not re.fullmatch("[0-9a-f]{1,16}", "/".join(groups)):
        raise ValueError("the voucher has an invalid group")
    return "/".join([*groups, hashlib.blake2b(raw, digest_size=16).hexdigest()])


def holder_of(chain: Sequence[x509.Certificate]) -> str:
    """Return the site or delegate that a participant's verified certificates count for; empty for none.

    Only the last certificate is read, which the owner has signed: a guest or a delegate can write anything below it.
    """
    named = [name.removeprefix(HOLDER_URI) for name in _other_names(chain[-1]) if name.startswith(HOLDER_URI)]
    if named:
        return "" if named[0] == SEPARATE else named[0]
    return f"delegate-{next(iter(chain[-1].subject)).value!s}" if len(chain) == 3 else ""


def _other_names(issued: x509.Certificate) -> list[str]:
    """Return a certificate's subject alternative names, which carry its group and holder."""
    extensions = (
        extension.value for extension in issued.extensions if isinstance(extension.value, x509.SubjectAlternativeName)
    )
    return [str(name.value) for names in extensions for name in names]


def renewal_for(owner: Owner, credential: bytes, now: datetime, share: float, days: int = 0) -> bytes | None:
    """Renew a voucher's certificate. Its key stays the same, so the guest keeps name, ticket and stage.

    Return a PEM certificate for as many days as the voucher was made for; None if none is due.

    Args:
        owner: of the run.
        credential: of a participant, as the mesh has verified it.
        now: in UTC.
        share: the fraction of the voucher's lifetime that has to be over.
        days: another lifetime for the new certificate. A voucher with more than half of them left is not renewed.
    """
    _, *issuers = chain = read_chain(credential)
    if not issuers:
        return None
    voucher = issuers[0]
    made = voucher.not_valid_before_utc + CLOCK_SLACK
    lifetime = voucher.not_valid_after_utc - made
    if now < made + share * lifetime:
        return None
    if days and voucher.not_valid_after_utc > now + timedelta(days / 2):
        return None
    name, run_id = (str(attribute.value) for attribute in voucher.subject)
    days = days or min(DAYS, max(1, round(lifetime / timedelta(1))))
    group = ticket_of(voucher).rpartition("/")[0]
    key = voucher.public_key().public_bytes(*RAW)
    return owner.issue(key, name, run_id, days, levels=1, group=group, holder=holder_of(chain))


def install_renewal(identity: Identity, renewal: bytes) -> None:
    """Store what `renewal_for` has made for this identity. Raises IdentityError for anything else, and OSError."""
    try:
        own, voucher, *_ = x509.load_pem_x509_certificates(identity.cert_path.read_bytes())
        new = x509.load_pem_x509_certificate(renewal)
        extends = ticket_of(new) == ticket_of(voucher) and new.not_valid_after_utc > voucher.not_valid_after_utc
    except CERTIFICATE_ERRORS:
        extends = False
    if not extends:
        raise IdentityError("it does not extend this participant's ticket")
    if new.not_valid_before_utc > datetime.now(UTC):  # it would replace a certificate that works
        begins = f"{new.not_valid_before_utc:%Y-%m-%d}"
        raise IdentityError(f"it is valid only from {begins}: the clock of this machine or of the owner's is wrong")
    chain = b"".join(cert.public_bytes(serialization.Encoding.PEM) for cert in (own, new))
    identity.install(chain, identity.ca_path.read_bytes())
