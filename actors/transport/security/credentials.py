"""Signs and verifies gossip's statements, and checks that their authors were invited to the run.

Each member's record carries a *credential*: a chain of one to three certificates that leads to the run's *authority*,
the owner's key. The owner signs a member's certificate directly, or signs a *voucher* with which the member certifies
its own key, or a *delegate* who makes vouchers (`vouchers.py`). A *ticket* is the id of a voucher. `StatementSigner`
calls `RunCrypto` for each statement that it has not seen yet.

    chain, as it is sent        names in it
    member                      bob
    member, voucher             bob, bob
    member, voucher, delegate   ada_bob, ada_bob, ada

In a club, the authority is the key of its *host*, and the host can change (`succession.py`). A chain that leads to a
former host then still counts, but only for a machine that the club has admitted.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import pairwise

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from actors.transport.security.identity import CERTIFICATE_ERRORS, Identity, chain_as_der, is_signed, read_chain
from actors.transport.security.succession import Succession
from actors.transport.security.vouchers import holder_of, ticket_of
from actors.transport.wire.errors import IdentityError

_MAX_CACHED = 4096
_CONSTRAINTS = [x509.BasicConstraints(length is not None, length) for length in (None, 0, 1)]
"""The basic constraints that a chain must have, in order: the participant's, its voucher's, the delegate's."""


@dataclass(frozen=True)
class _Certificate:
    """A certificate of the run's owner, whose signature is valid."""

    peer_id: str
    name: str
    begin: datetime
    """The beginning of the certificate's validity."""
    end: datetime
    ticket: str = ""
    """The ticket of the voucher that has signed it; empty if the run's owner has."""
    group: str = ""


class RunCrypto:
    """Implements `membership.statements.Crypto` for one identity of one run.

    Raises IdentityError when the identity has no certificate yet. A former host's certificates count for the club's
    seats, and for the peer ids in `vouched`.
    """

    def __init__(self, identity: Identity, run_id: str, vouched: Collection[str] = ()) -> None:
        if not identity.has_certificate:
            raise IdentityError(f"{identity.folder} has no certificate yet; install the owner's invitation first")
        self.credential = chain_as_der(identity.cert_path.read_bytes())
        """This participant's certificate in DER form, which its record carries, and that of its voucher, if any."""
        self._identity = identity
        self._run_id = run_id
        self._authority = x509.load_pem_x509_certificate(identity.ca_path.read_bytes())
        self._succession = Succession.load(identity.folder)
        self._members = {*self._succession.members, *vouched}
        self._earlier = [x509.load_pem_x509_certificate(pem.encode()) for pem in self._succession.authorities]
        self._known: OrderedDict[bytes, _Certificate] = OrderedDict()

    def sign(self, body: bytes) -> bytes:
        """Return this participant's signature."""
        return self._identity.sign(body)

    def verify(self, peer_id: str, body: bytes, signature: bytes) -> bool:
        """Return whether that peer signed `body`."""
        return is_signed(peer_id, body, signature)

    def owner_signed(self, body: bytes, signature: bytes) -> bool:
        """Return whether the run's owner signed `body`."""
        key = self._authority.public_key()
        if not isinstance(key, Ed25519PublicKey):
            return False
        try:
            key.verify(signature, body)
        except InvalidSignature:
            return False
        return True

    def certified(self, peer_id: str, credential: bytes) -> bool:
        """Return whether `credential` is a valid certificate for that peer's key and this run."""
        verified = self._certificate(credential)
        return (
            verified is not None and verified.peer_id == peer_id and verified.begin <= datetime.now(UTC) <= verified.end
        )

    def certified_name(self, credential: bytes) -> str | None:
        """Return the name in a valid certificate, with which the owner has invited the peer."""
        verified = self._certificate(credential)
        return verified.name if verified is not None else None

    def ticket(self, credential: bytes) -> str:
        """Return the ticket by which a valid certificate was made; empty if the run's owner has made it."""
        verified = self._certificate(credential)
        return verified.ticket if verified is not None else ""

    def group(self, credential: bytes) -> str:
        """Return the site or delegate for which the run's owner lets a valid certificate count; empty for none."""
        verified = self._certificate(credential)
        return verified.group if verified is not None else ""

    def _certificate(self, credential: bytes) -> _Certificate | None:
        verified = self._known.get(credential)
        if verified is None:
            verified = self._read(credential)
            if verified is None:
                return None
            self._known[credential] = verified
            if len(self._known) > _MAX_CACHED:
                self._known.popitem(last=False)
        return verified

    def _read(self, credential: bytes) -> _Certificate | None:
        """Verify a chain and return what it certifies; None if it is not valid for this run. Dates are not checked."""
        try:
            chain = read_chain(credential)
            authority = next((cert for cert in self._earlier if cert.subject == chain[-1].issuer), self._authority)
            for issued, issuer in pairwise([*chain, authority]):
                issued.verify_directly_issued_by(issuer)
            subjects = [tuple(str(attribute.value) for attribute in cert.subject) for cert in chain]
            key = chain[0].public_key()
            ticket = ticket_of(chain[1]) if len(chain) > 1 else ""
            constraints = [cert.extensions.get_extension_for_class(x509.BasicConstraints).value for cert in chain]
        except CERTIFICATE_ERRORS:
            return None
        if not isinstance(key, Ed25519PublicKey) or constraints != _CONSTRAINTS[: len(chain)]:
            return None
        if any(subject[1:] != (self._run_id,) for subject in subjects):
            return None
        name, *issuers = (subject[0] for subject in subjects)
        # A voucher has its member's name, which begins with the delegate's. So revoking a delegate revokes its tickets.
        if issuers != [name, name.partition("_")[0]][: len(issuers)]:
            return None
        raw = key.public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw)
        if authority != self._authority:  # signed by a club's former host
            if raw.hex() not in self._members and not self._is_seated_since(raw.hex()):
                return None
            ticket = ticket or raw.hex()[:32]  # the former host has no voucher, but is a guest now
        # The present host may have joined with a ticket, but is no guest any more.
        if raw.hex() == self._succession.host:
            ticket = ""
        begin = max(cert.not_valid_before_utc for cert in chain)
        end = min(cert.not_valid_after_utc for cert in chain)
        return _Certificate(raw.hex(), name, begin, end, ticket, holder_of(chain))

    def _is_seated_since(self, peer_id: str) -> bool:
        """Whether the club has admitted a machine with a former host's ticket since this object was made."""
        try:
            return peer_id in Succession.load(self._identity.folder).members
        except IdentityError:
            return False
