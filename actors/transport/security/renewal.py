"""Renewal of a voucher's certificate. Its key stays the same, so its holder keeps name, ticket and stage."""

from __future__ import annotations

from datetime import datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from actors.transport.security.identity import CERTIFICATE_ERRORS, CLOCK_SLACK, DAYS, RAW, Identity, Owner, read_chain
from actors.transport.security.vouchers import ticket_of
from actors.transport.wire.errors import IdentityError


def renewal_for(owner: Owner, credential: bytes, now: datetime, share: float) -> bytes | None:
    """Return a PEM certificate for as many days as the voucher was made for; None if none is due.

    Args:
        owner: of the run.
        credential: of a participant, as the mesh has verified it.
        now: in UTC.
        share: of the voucher's time that has to be over.
    """
    _, *issuers = read_chain(credential)
    if not issuers:
        return None
    voucher = issuers[0]
    made = voucher.not_valid_before_utc + CLOCK_SLACK
    lifetime = voucher.not_valid_after_utc - made
    if now < made + share * lifetime:
        return None
    name, run_id = (str(attribute.value) for attribute in voucher.subject)
    days, group = min(DAYS, max(1, round(lifetime / timedelta(1)))), ticket_of(voucher).rpartition("/")[0]
    return owner.issue(voucher.public_key().public_bytes(*RAW), name, run_id, days, levels=1, group=group)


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
    chain = b"".join(one.public_bytes(serialization.Encoding.PEM) for one in (own, new))
    identity.install(chain, identity.ca_path.read_bytes())
