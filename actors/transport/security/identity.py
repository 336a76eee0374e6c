"""Identities: a participant's Ed25519 key, and the certificate with which the run's owner invites it.

The private key never leaves its folder; the owner signs only the public key. Key files have mode 0600 from the start,
and a key that other users can read is refused.

The `Owner` is the run's certificate *authority*. TLS and gossip accept a peer only if its certificates lead to that
authority, directly or through a *voucher* or *delegate*: intermediate certificates, which `vouchers.py` explains.
"""

from __future__ import annotations

import stat
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from actors.transport.wire.errors import IdentityError
from checkpoint.storage.atomic_file import atomic_write

RAW = (serialization.Encoding.Raw, serialization.PublicFormat.Raw)
CLOCK_SLACK = timedelta(days=1)
"""Certificates are valid from this long ago, because clocks of home machines differ."""
DAYS = 3650
"""How long certificates are valid. They do not end a long run; the owner can revoke them."""
GROUP_URI = "urn:tessera:group:"
HOLDER_URI = "urn:tessera:holder:"

CERTIFICATE_ERRORS = (
    ValueError,
    TypeError,
    InvalidSignature,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.ExtensionNotFound,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""What the library raises for certificates from others that are damaged, forged or of an unknown kind."""


class Identity:
    """A participant's key, and its certificate if one is installed."""

    def __init__(self, folder: Path, key: Ed25519PrivateKey) -> None:
        self.folder = folder
        self._key = key

    @classmethod
    def load_or_create(cls, folder: Path) -> Identity:
        """Load the identity in a folder, or create it. Raises IdentityError if the key file is unsafe."""
        path = folder / "identity.key"
        if not path.exists():
            _write_key(path)
        return cls(folder, read_key(path))

    @property
    def public_key(self) -> bytes:
        """32 raw bytes."""
        return self._key.public_key().public_bytes(*RAW)

    @property
    def peer_id(self) -> str:
        """Hex of the public key, which identifies the participant."""
        return self.public_key.hex()

    def sign(self, body: bytes) -> bytes:
        """Return a signature of 64 bytes."""
        return self._key.sign(body)

    @property
    def private_bytes(self) -> bytes:
        """The 32 raw bytes of the private key."""
        return self._key.private_bytes_raw()

    @property
    def private_pem(self) -> bytes:
        """The private key as its file has it."""
        return _as_pem(self._key)

    @property
    def key_path(self) -> Path:
        """PKCS8 PEM file of the private key."""
        return self.folder / "identity.key"

    @property
    def cert_path(self) -> Path:
        """PEM file of the certificate."""
        return self.folder / "cert.pem"

    @property
    def ca_path(self) -> Path:
        """PEM file of the run's authority, the only trusted one."""
        return self.folder / "ca.pem"

    @property
    def has_certificate(self) -> bool:
        """Whether an invitation is installed."""
        return self.cert_path.exists() and self.ca_path.exists()

    @property
    def name(self) -> str:
        """The name in the installed certificate. Raises IdentityError without one."""
        if not self.has_certificate:
            raise IdentityError(f"{self.folder} has no certificate yet; install the owner's invitation first")
        subject = x509.load_pem_x509_certificate(self.cert_path.read_bytes()).subject
        return str(subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)

    @property
    def expiry(self) -> datetime:
        """When the first of the installed certificates ends, in UTC. Raises OSError or ValueError without any."""
        return min(cert.not_valid_after_utc for cert in x509.load_pem_x509_certificates(self.cert_path.read_bytes()))

    def install(self, cert_pem: bytes, ca_pem: bytes) -> None:
        """Store an invitation: this key's certificate, followed by that of the voucher that signed it, if any.

        Raises IdentityError if it is for another key, or does not lead to that authority.
        """
        try:
            chain = x509.load_pem_x509_certificates(cert_pem)
            authority = x509.load_pem_x509_certificate(ca_pem)
        except ValueError as error:
            raise IdentityError(f"the invitation is not a PEM certificate: {error}") from None
        key = chain[0].public_key()
        if not isinstance(key, Ed25519PublicKey) or key.public_bytes(*RAW) != self.public_key:
            raise IdentityError("this certificate is for another key; ask the owner for one for this key")
        try:
            for issued, issuer in pairwise([*chain, authority]):
                issued.verify_directly_issued_by(issuer)
        except CERTIFICATE_ERRORS as error:
            raise IdentityError("this certificate is not signed by the authority that came with it") from error
        _write(self.ca_path, ca_pem, 0o644)
        _write(self.cert_path, cert_pem, 0o644)


class Owner:
    """The run's owner. Its key is the certificate authority, and a certificate is an invitation."""

    def __init__(self, folder: Path, key: Ed25519PrivateKey, ca_pem: bytes) -> None:
        self.folder = folder
        self.ca_pem = ca_pem
        self._key = key
        self._authority = x509.load_pem_x509_certificate(ca_pem)

    @classmethod
    def create(cls, folder: Path) -> Owner:
        """Create an owner key and its authority. Raises IdentityError if the folder has one."""
        path = folder / "owner.key"
        if path.exists():
            raise IdentityError(f"{path} exists; another owner key would invalidate all its invitations")
        _write_key(path)
        key = read_key(path)
        _write(folder / "ca.pem", _self_signed(key), 0o644)
        return cls.load(folder)

    @classmethod
    def load(cls, folder: Path) -> Owner:
        """Load the owner in a folder. Raises IdentityError if there is none or its key file is unsafe."""
        try:
            ca_pem = (folder / "ca.pem").read_bytes()
        except FileNotFoundError:
            raise IdentityError(f"{folder} has no ca.pem; create an owner there first") from None
        return cls(folder, read_key(folder / "owner.key"), ca_pem)

    @classmethod
    def load_or_create(cls, folder: Path) -> Owner:
        """Load the owner in a folder, or create it."""
        return cls.load(folder) if (folder / "owner.key").exists() else cls.create(folder)

    def sign(self, body: bytes) -> bytes:
        """Return a signature of 64 bytes."""
        return self._key.sign(body)

    def issue(
        self,
        public_key: bytes,
        name: str,
        run_id: str,
        days: int = DAYS,
        *,
        levels: int = 0,
        group: str = "",
        holder: str = "",
    ) -> bytes:
        """Return a PEM certificate for a 32-byte public key. Raises IdentityError for an invalid key or name.

        levels: how many levels of certificates may follow below this one: 1 for a voucher, 2 for a delegate.
        group: vouchers with the same group count together toward the share of the model that one party may hold.
        holder: the site or delegate that counts as that party, instead of the group. Only the owner can name one.
        """
        try:
            subject_key = Ed25519PublicKey.from_public_bytes(public_key)
            subject = subject_name(name, run_id)
        except ValueError as error:
            raise IdentityError(f"cannot invite {name!r}: {error}") from None
        ends = datetime.now(UTC) + timedelta(days=days)
        issuer = self._authority.subject
        issued = certificate(subject, subject_key, issuer, self._key, ends, levels=levels, group=group, holder=holder)
        return issued.public_bytes(serialization.Encoding.PEM)


def certificate(
    subject: x509.Name,
    subject_key: Ed25519PublicKey,
    issuer: x509.Name,
    issuer_key: Ed25519PrivateKey,
    ends: datetime,
    *,
    levels: int = 0,
    group: str = "",
    holder: str = "",
) -> x509.Certificate:
    """Return a certificate that is valid until `ends`; see `Owner.issue`."""
    signs = levels > 0
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(subject_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - CLOCK_SLACK)
        .not_valid_after(ends)
        .add_extension(x509.BasicConstraints(ca=signs, path_length=levels - 1 if signs else None), critical=True)
        .add_extension(_key_usage(signs_certificates=signs), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(subject_key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
    )
    if uris := [kind + value for kind, value in ((GROUP_URI, group), (HOLDER_URI, holder)) if value]:
        names = x509.SubjectAlternativeName(map(x509.UniformResourceIdentifier, uris))
        builder = builder.add_extension(names, critical=False)
    if not signs:
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    return builder.sign(issuer_key, algorithm=None)


def authority_id(ca_pem: bytes) -> str:
    """Return the hex of an owner's public key."""
    key = x509.load_pem_x509_certificate(ca_pem).public_key()
    return key.public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw).hex()


def read_chain(data: bytes) -> list[x509.Certificate]:
    """Parse one to three concatenated DER certificates. Raises one of `CERTIFICATE_ERRORS`."""
    chain: list[x509.Certificate] = []
    while data or not chain:
        if len(chain) == 3 or data[:2] != b"\x30\x82":  # a sequence with a length of two bytes
            raise ValueError("not one to three certificates")
        length = 4 + int.from_bytes(data[2:4], "big")
        chain.append(x509.load_der_x509_certificate(data[:length]))
        data = data[length:]
    return chain


def chain_as_der(pem: bytes) -> bytes:
    """Return PEM certificates as `read_chain` takes them."""
    return b"".join(cert.public_bytes(serialization.Encoding.DER) for cert in x509.load_pem_x509_certificates(pem))


def _self_signed(key: Ed25519PrivateKey) -> bytes:
    public = key.public_key()
    name = subject_name("tessera run owner", public.public_bytes(*RAW).hex()[:16])
    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SLACK)
        .not_valid_after(now + timedelta(days=DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )
    return builder.sign(key, algorithm=None).public_bytes(serialization.Encoding.PEM)


def subject_name(common: str, organisation: str) -> x509.Name:
    """Return the subject of a certificate. Raises ValueError for a name that is too long."""
    return x509.Name(
        [
            x509.NameAttribute(NameOID.COMMON_NAME, common),
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, organisation),
        ]
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _write(path: Path, data: bytes, mode: int) -> None:
    """Write a file atomically, with its mode from the start."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with atomic_write(path, mode) as file:
        file.write(data)


def _write_key(path: Path) -> None:
    _write(path, _as_pem(Ed25519PrivateKey.generate()), 0o600)


def _as_pem(key: Ed25519PrivateKey) -> bytes:
    plain = serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, plain)


def read_key(path: Path) -> Ed25519PrivateKey:
    """Read a private key. Raises IdentityError."""
    check_private(path)
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except ValueError as error:
        raise IdentityError(f"{path} is not a private key in PEM form: {error}") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise IdentityError(f"{path} is not an Ed25519 key")
    return key


def check_private(path: Path) -> None:
    """Raise IdentityError if a key file is missing or other users can access it."""
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
    except FileNotFoundError:
        raise IdentityError(f"{path} does not exist") from None
    if mode & 0o077:
        raise IdentityError(
            f"{path} has mode {mode:04o}, so other users can access this key; run `chmod 600 {path}`, "
            "and create another key if other people use this machine"
        )


def is_signed(peer_id: str, body: bytes, signature: bytes) -> bool:
    """Return whether the participant with this id has signed `body`. libsodium is twice as fast as OpenSSL."""
    try:
        VerifyKey(bytes.fromhex(peer_id)).verify(body, signature)
    except BadSignatureError, ValueError:
        return False
    return True
