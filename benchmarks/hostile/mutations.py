"""Mutated tickets, and mutated handshakes from somebody who has a ticket."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import random
import socket
import warnings
import zlib
from collections import Counter
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from actors.membership.state.messages import Sync, encode
from actors.membership.state.statements import LocalMember, StatementSigner
from actors.transport.connections.address import split_address
from actors.transport.connections.messages import LINK_MESSAGES, Hello
from actors.transport.connections.version import PROTOCOL, SOFTWARE
from actors.transport.gossip.gossip_connection import FrameKind
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, Owner
from actors.transport.security.tls import client_context
from actors.transport.security.vouchers import Voucher
from actors.transport.wire.schema import Lane
from benchmarks.hostile.connects import client_hello
from orchestrator.config.invitation import RunData
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.arguments.pasted_ticket import CHECKSUM_BYTES, PREFIX
from orchestrator.tickets.ticket import Ticket

ANSWER_S = 0.05
"""How long an attacker waits for an answer, so that the participant handles what it has sent."""


def mutated(data: bytes, rng: random.Random) -> bytes:
    """Return the bytes with one to three of them changed, and sometimes cut."""
    changed = bytearray(data)
    for _ in range(rng.randint(1, 3)):
        changed[rng.randrange(len(changed))] = rng.randrange(256)
    return bytes(changed[: rng.randrange(len(changed))] if rng.random() < 0.1 else changed)


def read_mutated_tickets(owner: Owner, run_id: str, count: int) -> Counter[str]:
    """Read tickets, a tenth of which have mutated contents and a right checksum; return how many were refused.

    Any error but ConfigError ends the benchmark.
    """
    authority = x509.load_pem_x509_certificate(owner.ca_pem).public_bytes(serialization.Encoding.DER)
    places = (("calm-crane", "203.0.113.5:7000"),)
    voucher = Voucher.issue(owner, "amber-otter", run_id, 9)
    text = Ticket(run_id, "amber-otter", {}, RunData("f", 256, ""), places, authority, voucher).encode()
    raw = base64.urlsafe_b64decode(text.removeprefix(PREFIX) + "==")
    content = zlib.decompress(raw[CHECKSUM_BYTES:])
    rng = random.Random(1)
    found = Counter[str]()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of the library for certificates
        for number in range(count):
            packed = raw[CHECKSUM_BYTES:]
            if number % 10 == 0:
                packed = zlib.compress(mutated(content, rng), 1)
                changed = hashlib.blake2b(packed, digest_size=CHECKSUM_BYTES).digest() + packed
            else:
                changed = mutated(raw, rng)
            try:
                Ticket.decode(PREFIX + base64.urlsafe_b64encode(changed).decode().rstrip("="))
                found["read"] += 1
            except ConfigError:
                found["refused"] += 1
    return found


class Mallory:
    """Has a ticket, and sends mutated handshakes and first messages.

    Args:
        owner: who has made the ticket.
        folder: for the key.
        run_id: of the attacked run.
    """

    def __init__(self, owner: Owner, folder: Path, run_id: str) -> None:
        identity = Identity.load_or_create(folder)
        Voucher.issue(owner, "mallory", run_id, 9).redeem(identity, owner.ca_pem)
        crypto = RunCrypto(identity, run_id)
        record = StatementSigner(run_id, crypto, crypto.credential).sign_record(
            LocalMember(identity.peer_id, "mallory"), 1, 1
        )
        self._context = client_context(identity, gossip=True)
        self._rng = random.Random(2)
        self._hello = LINK_MESSAGES.encode(Hello(PROTOCOL, SOFTWARE, run_id, Lane.CONTROL, "mallory", "", 0, ""))
        self._first = encode(Sync(0, False, (record.wire,)))
        self._client_hello = client_hello()

    def attack(self, address: str, number: int) -> None:
        """Connect once. Every third handshake is mutated itself, others are followed by a mutated hello or message."""
        with contextlib.suppress(OSError), socket.create_connection(split_address(address), 5.0) as plain:
            if number % 3 == 0:
                plain.sendall(mutated(self._client_hello, self._rng))
                return
            with self._context.wrap_socket(plain) as connection:
                hello = self._hello
                first = self._first
                if number % 3 == 1:
                    hello = mutated(hello, self._rng)
                else:
                    first = mutated(first, self._rng)
                connection.sendall(_frame(FrameKind.HELLO, hello) + _frame(FrameKind.DATA, first))
                connection.settimeout(ANSWER_S)
                while connection.recv(4096):
                    pass


def _frame(kind: FrameKind, body: bytes) -> bytes:
    return bytes((kind, *len(body).to_bytes(3, "big"))) + body
