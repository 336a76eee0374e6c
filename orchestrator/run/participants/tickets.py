"""Tickets: one line of text with all that somebody needs to join a run that is under way.

A ticket has a voucher (`actors/transport/security/vouchers.py`), the settings that all participants share, and the
addresses of some of them. Whoever has it can take one participant's place in the run, so it is sent like a password.
"""

from __future__ import annotations

import base64
import hashlib
import re
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import msgpack

from actors.steps.consensus.decision import REFERENCE
from actors.transport.connections.address import split_address
from actors.transport.security.vouchers import Voucher
from checkpoint.format.names import WRITER_NAME
from checkpoint.storage.user_folders import checked_name
from orchestrator.config.run_config import ConfigError
from orchestrator.run.participants.invitations import RunData

PREFIX = "tessera1-"
"""Says what the text is, and its format."""
MAX_CHARACTERS = 20_000
MAX_BYTES = 200_000
"""Of a ticket that is unpacked."""
MAX_ADDRESSES = 8
CHECKSUM_BYTES = 4

Settings = Mapping[str, Any]
"""Key such as `train.steps` -> value."""


def is_ticket(text: str) -> bool:
    """Whether a text is meant as a ticket, of any version."""
    return re.match(r"\s*tessera\d+-", text) is not None


@dataclass(frozen=True)
class Ticket:
    """An invitation for somebody whose key is not known yet."""

    run_id: str
    name: str
    """Of the participant that joins."""
    settings: Settings
    """That all participants share, where they are not the defaults."""
    data: RunData
    addresses: tuple[tuple[str, str], ...]
    """(Name, host:port) of participants."""
    authority: bytes
    """Certificate of the run's owner, DER."""
    voucher: Voucher
    decision: str = ""
    """`Decision.reference` of a recent change of view, so that keys that have left cannot show another past."""

    def encode(self) -> str:
        """Return the ticket as a text without spaces."""
        values = [
            self.run_id,
            self.name,
            dict(self.settings),
            list(vars(self.data).values()),
            [list(pair) for pair in self.addresses[:MAX_ADDRESSES]],
            self.authority,
            self.voucher.certificate,
            self.voucher.key,
            self.decision,
        ]
        packed = zlib.compress(msgpack.packb(values), 9)
        return PREFIX + base64.urlsafe_b64encode(_checksum(packed) + packed).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str, is_renewed: Callable[[Ticket], bool] = lambda ticket: False) -> Ticket:
        """Read a ticket. Raises ConfigError, which says what is wrong with it.

        is_renewed: whether this machine has a valid certificate for a ticket whose own has ended.
        """
        text = "".join(text.split())  # a mail program may have broken the line
        if is_ticket(text) and not text.startswith(PREFIX):
            raise ConfigError("This ticket is for another version of Tessera. Install the version that has printed it.")
        if not text.startswith(PREFIX):
            raise ConfigError(f"This is no ticket: one begins with {PREFIX}. `tessera ticket` prints it.")
        try:
            values = _unpack(text.removeprefix(PREFIX))
            run_id, name, settings, data, addresses, authority, certificate, key, *later = values
            decision = later[0] if later else ""
            if not REFERENCE.fullmatch(decision):
                raise ValueError("its decision")
            ticket = cls(
                checked_name(run_id, "The run id"),
                checked_name(name, "The participant's name"),
                _typed(settings, dict),
                RunData(*(_typed(value, kind) for value, kind in zip(data, (str, int, str), strict=True))),
                _addresses(addresses),
                _typed(authority, bytes),
                Voucher(_typed(certificate, bytes), _typed(key, bytes)),
                decision,
            )
            ticket.voucher.check(ticket.authority)
            beginning, expiry = ticket.voucher.beginning, ticket.voucher.expiry
        except (ValueError, TypeError) as error:
            raise ConfigError(
                f"This ticket is damaged ({error}). Copy it again, from its first to its last character."
            ) from None
        now = datetime.now(UTC)
        if now < beginning:
            raise ConfigError(
                f"This ticket was made later than now, {now:%Y-%m-%d %H:%M} UTC, as this machine says. Set its clock."
            )
        if expiry < now and not is_renewed(ticket):
            raise ConfigError(
                f"This ticket has expired on {expiry:%Y-%m-%d}. Ask the owner of run {run_id} for another one, or set "
                "the clock of this machine."
            )
        return ticket


def _checksum(packed: bytes) -> bytes:
    return hashlib.blake2b(packed, digest_size=CHECKSUM_BYTES).digest()


def _unpack(text: str) -> Sequence[Any]:
    if len(text) > MAX_CHARACTERS:
        raise ValueError("it is too long")
    raw = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
    checksum, packed = raw[:CHECKSUM_BYTES], raw[CHECKSUM_BYTES:]
    if checksum != _checksum(packed):
        raise ValueError("characters are missing or changed")
    reader = zlib.decompressobj()
    try:
        content = reader.decompress(packed, MAX_BYTES)
        values: Sequence[Any] = msgpack.unpackb(content)
    except (zlib.error, msgpack.exceptions.UnpackException, RecursionError) as error:
        raise ValueError(str(error)) from None
    return values


def _typed(value: Any, kind: type) -> Any:
    if type(value) is not kind:
        raise ValueError(f"{kind.__name__} expected")
    return value


def _addresses(given: Any) -> tuple[tuple[str, str], ...]:
    found = []
    for name, address in _typed(given, list)[:MAX_ADDRESSES]:
        split_address(address)
        if not WRITER_NAME.fullmatch(name):
            raise ValueError("the name of a participant")
        found.append((name, address))
    if not found:
        raise ValueError("it has no address")
    return tuple(found)
