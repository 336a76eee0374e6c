"""TLS 1.3 with mutual authentication against the run's authority.

Host names are not checked: the public key in the certificate identifies a peer, and the owner signed it.
"""

from __future__ import annotations

import contextlib
import socket
import ssl

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from actors.transport.security.identity import CERTIFICATE_ERRORS, Identity, check_private
from actors.transport.security.succession import Succession
from actors.transport.wire.errors import IdentityError

GOSSIP = "tessera-gossip/1"
"""The ALPN protocol of gossip connections, which share a port with data connections. Those use no ALPN."""


def server_context(identity: Identity) -> ssl.SSLContext:
    """Return the context for accepting. Raises IdentityError without an installed certificate."""
    context = _context(identity, ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0
    context.set_alpn_protocols([GOSSIP])
    return context


def client_context(identity: Identity, *, gossip: bool = False) -> ssl.SSLContext:
    """Return the context for dialling, for data or gossip. Raises IdentityError without an installed certificate."""
    context = _context(identity, ssl.PROTOCOL_TLS_CLIENT)
    if gossip:
        context.set_alpn_protocols([GOSSIP])
    return context


class TlsContexts:
    """All contexts of one participant. Raises IdentityError without an installed certificate."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self.server = server_context(identity)
        self.client = client_context(identity)
        self.gossip = client_context(identity, gossip=True)

    def reload(self) -> None:
        """Load the installed certificate again, so that all further handshakes present it."""
        for context in (self.server, self.client, self.gossip):
            context.load_cert_chain(self._identity.cert_path, self._identity.key_path)


def _context(identity: Identity, side: int) -> ssl.SSLContext:
    if not identity.has_certificate:
        raise IdentityError(f"{identity.folder} has no certificate yet; install the owner's invitation first")
    check_private(identity.key_path)
    context = ssl.SSLContext(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # A system may turn on TLS in the kernel, which would stay on the socket when a stream goes on with its own records.
    context.options &= ~getattr(ssl, "OP_ENABLE_KTLS", 0)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cafile=str(identity.ca_path))
    for earlier in Succession.load(identity.folder).authorities:  # `RunCrypto` knows for whom they still count
        context.load_verify_locations(cadata=earlier)
    context.load_cert_chain(str(identity.cert_path), str(identity.key_path))
    return context


def peer_id_of(connection: ssl.SSLObject | ssl.SSLSocket) -> str:
    """Return the hex of the peer's verified public key. Raises IdentityError if it is not an Ed25519 key."""
    der = connection.getpeercert(binary_form=True)
    if der is None:
        raise IdentityError("the peer sent no certificate")
    try:
        key = x509.load_der_x509_certificate(der).public_key()
    except CERTIFICATE_ERRORS:
        key = None
    if not isinstance(key, Ed25519PublicKey):
        raise IdentityError("the peer's certificate is not for an Ed25519 key")
    return key.public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw).hex()


def dial(context: ssl.SSLContext, host: str, port: int, timeout: float) -> ssl.SSLSocket:
    """Return a blocking connection whose handshake is done. Raises OSError.

    The socket is wrapped before it connects. Python 3.11 loses a socket that its peer resets before it is wrapped.
    """
    failure = OSError(f"{host} has no address")
    for family, kind, protocol, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        with contextlib.ExitStack() as stack:
            try:
                plain = socket.socket(family, kind, protocol)
                connection = stack.enter_context(context.wrap_socket(plain, do_handshake_on_connect=False))
                connection.settimeout(timeout)
                connection.connect(address)
            except OSError as error:
                failure = error
                continue
            connection.do_handshake()
            stack.pop_all()
            return connection
    raise failure
