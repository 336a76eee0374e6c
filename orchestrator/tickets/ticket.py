"""Tickets: one line of text with all that a machine needs to take one participant's place in a run.

A ticket has a credential, the settings that participants must share, and the addresses of some of them. It is
*redeemed* into a folder with the participant's key and certificates. There are two kinds of credential:

- `tessera ticket` is for somebody whose key is not known yet. Its voucher has a private key that certifies one
  (`actors/transport/security/vouchers.py`), so such a ticket is sent like a password.
- `tessera invite` makes a ticket for each founder of a run, and lists them in the roster (`roster.py`). The owner knows
  the founders' keys and certifies them directly, so these tickets have no secret.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

import msgpack
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from actors.interface.status import MeshStatus
from actors.steps.consensus.decision import REFERENCE
from actors.transport.connections.address import on_loopback, split_address
from actors.transport.security.identity import Identity, authority_id, read_chain
from actors.transport.security.vouchers import Voucher
from checkpoint.format.names import PARTICIPANT_NAME
from checkpoint.storage.s3 import S3Service
from checkpoint.storage.user_folders import checked_name
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.invitation import RunData, Settings
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.arguments.pasted_ticket import (
    MAX_CHARACTERS,
    PREFIX,
    packed_tickets,
    unwrapped,
    version_in,
    wrapped,
)

MAX_ADDRESSES = 8
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True)
class Ticket:
    """All that a machine needs to find a run and be let in.

    `tessera ticket` makes one and prints `encode()`; `tessera join` and `tessera doctor` read it with `decode`. If its
    voucher has a private key, it is a secret, and must not appear in logs or reports.

    `decode` takes the text as untrusted, and raises ConfigError if it is damaged, expired or of another version. The
    constructor checks nothing. New values are only appended to the encoding, so that earlier tickets stay readable.
    """

    run_id: str
    name: str
    """The name of the participant that joins."""
    settings: Settings
    """The settings that all participants share, where they are not the defaults."""
    data: RunData
    addresses: tuple[tuple[str, str], ...]
    """(Name, host:port) of participants."""
    authority: bytes
    """Certificate of the run's owner, DER."""
    voucher: Voucher
    decision: str = ""
    """`Decision.reference` of a recent change of view, so that keys that have left cannot show another past."""
    s3: S3Service = field(default_factory=S3Service)
    """Where the S3 URLs of its settings lead."""
    adapts: bool = False
    """Whether the run has `local.dtype=auto`. Its guests then choose their type and their threads by their machine."""
    use_by: int = 0
    """When a club's ticket ends unless it was used, in seconds since 1970. Its voucher lasts for years."""
    renews: bool = False
    """Whether it only gives new certificates to the machine that has its name already."""
    earlier_authorities: tuple[str, ...] = ()
    """The authorities of a club's former hosts, in PEM. Its members still show their certificates."""
    is_late: bool = False
    """Whether its club of labs had begun to train when it was made, so that no founding can include its lab."""

    @property
    def expiry(self) -> datetime:
        """The time after which it admits no new machine, in UTC. Raises ValueError."""
        return EPOCH + timedelta(seconds=self.use_by) if self.use_by else self.voucher.expiry

    @property
    def authority_pem(self) -> bytes:
        """The certificate of the run's owner, as a participant's folder has it."""
        return x509.load_der_x509_certificate(self.authority).public_bytes(Encoding.PEM)

    def is_for(self, peer_id: str) -> bool:
        """Return whether it certifies this key directly, as a founder's ticket does."""
        return authority_id(self._chain_pem()) == peer_id

    def redeem(self, identity: Identity) -> None:
        """Install the certificates with which an identity takes this ticket's place. Raises ValueError, OSError."""
        if self.voucher.key:
            self.voucher.redeem(identity, self.authority_pem)
        elif self.is_for(identity.peer_id):
            identity.install(self._chain_pem(), self.authority_pem)
        else:
            raise ConfigError(
                f"This ticket works only with the key that {self.name} has already. A founder starts with `tessera "
                "train` and its folder as mesh.invitation_dir, and anybody else needs a line of `tessera ticket`."
            )

    def _chain_pem(self) -> bytes:
        return b"".join(issued.public_bytes(Encoding.PEM) for issued in read_chain(self.voucher.certificate))

    def encode(self) -> str:
        """Return the ticket as a text without spaces."""
        values: list[object] = [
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
        added = [
            self.s3.endpoint,
            self.s3.region,
            self.adapts,
            self.use_by,
            self.renews,
            list(self.earlier_authorities),
            *[True] * self.is_late,
        ]
        if any(added):  # a ticket without them stays as short as it was
            values += added if self.use_by else added[: 2 + self.adapts]
        return ticket_text(values)

    @classmethod
    def decode(cls, text: str, is_renewed: Callable[[Ticket], bool] = lambda ticket: False) -> Ticket:
        """Read the ticket in a pasted text. Raises ConfigError, which says what is wrong with it.

        is_renewed: whether this machine has a valid certificate for a ticket whose own has ended.
        """
        found = packed_tickets(text)
        if len(found) > 1:
            raise ConfigError(f"These are {len(found)} tickets. Each machine takes one of them.")
        if not found and version_in(text) is None:
            raise ConfigError(
                f"This is no ticket: one begins with {PREFIX}. The run's owner prints it with `tessera ticket`, and an "
                "open run has its line on its page."
            )
        if not found and version_in(text) != 1:
            raise ConfigError("This ticket is for another version of Tessera. Install the version that has printed it.")
        try:
            if not found:
                is_long = len(text) > MAX_CHARACTERS
                raise ValueError("it is too long" if is_long else "characters are missing or changed")
            ticket = cls._unpacked(found[0])
            ticket.check(is_renewed)
        except ConfigError:
            raise
        except ValueError as error:
            raise ConfigError(
                f"This ticket is damaged ({error}). Copy it again, from its first to its last character."
            ) from None
        return ticket

    @classmethod
    def from_stored(cls, text: str) -> Ticket:
        """Read exactly what `encode` has returned, without a `check`. Raises ValueError."""
        return cls._unpacked(unwrapped(text))

    @classmethod
    def _unpacked(cls, packed: bytes) -> Ticket:
        try:
            run_id, name, settings, data, addresses, authority, certificate, key, *later = _unpack(packed)
            decision = later[0] if later else ""
            if not REFERENCE.fullmatch(decision):
                raise ValueError("its decision")
            return cls(
                checked_name(run_id, "The run id"),
                checked_name(name, "The participant's name", is_person=True),
                _typed(settings, dict),
                RunData(*(_typed(value, kind) for value, kind in zip(data, (str, int, str), strict=True))),
                _addresses(addresses),
                _typed(authority, bytes),
                Voucher(_typed(certificate, bytes), _typed(key, bytes)),
                decision,
                S3Service(*(_typed(one, str) for one in later[1:3])),
                later[3:4] == [True],
                _typed(later[4], int) if later[4:] else 0,
                later[5:6] == [True],
                tuple(_typed(one, str) for one in later[6]) if later[6:] else (),
                later[7:8] == [True],
            )
        except TypeError as error:
            raise ValueError(str(error)) from None

    def check(self, is_renewed: Callable[[Ticket], bool] = lambda ticket: False) -> None:
        """Raise ValueError unless the run's owner has made it, and ConfigError unless it is valid by this clock."""
        self.voucher.check(self.authority)
        try:
            expiry = self.expiry
        except OverflowError as error:
            raise ValueError(str(error)) from None
        now = datetime.now(UTC)
        if now < self.voucher.beginning:
            raise ConfigError(
                f"This ticket was made later than now, {now:%Y-%m-%d %H:%M} UTC, as this machine says. Set its clock."
            )
        if expiry < now and not is_renewed(self):
            issuer, _ = self.addresses[0]
            advice = "".join(extension.renewal_advice(self.settings, issuer) for extension in CONFIG_EXTENSIONS.all())
            raise ConfigError(
                f"This ticket has expired on {expiry:%Y-%m-%d}. Ask the owner of run {self.run_id} for another one, or "
                f"set the clock of this machine.{advice}"
            )


def ticket_text(values: Sequence[object]) -> str:
    """Return the text of a ticket with these values, which are in the order of its fields."""
    return wrapped(zlib.compress(msgpack.packb(values), 9))


def _unpack(packed: bytes) -> Sequence[Any]:
    try:
        values: Sequence[Any] = msgpack.unpackb(zlib.decompress(packed))
    except (msgpack.exceptions.UnpackException, RecursionError) as error:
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
        if not PARTICIPANT_NAME.fullmatch(name):
            raise ValueError("the name of a participant")
        found.append((name, address))
    if not found:
        raise ValueError("it has no address")
    return tuple(found)


def reachable_addresses(status: MeshStatus, in_lan: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Return participants that can be reached, of different stages first. `in_lan`: addresses newer than the status."""
    present = [one for one in status.participants if one.state == "active" and one.address]
    if in_lan:  # without those that have not answered: the guest would dial its own loopback
        present = [one for one in present if one.name in in_lan or not on_loopback(one.address)]
    seen: dict[int, int] = {}
    order = []
    for one in present:
        seen[one.stage] = seen.get(one.stage, 0) + 1
        order.append((seen[one.stage], one.stage, one.name, in_lan.get(one.name, one.address)))
    if not order:
        raise ConfigError(f"Run {status.run_id} has no participant yet that others could join. Try again in a minute.")
    return tuple((name, address) for _, _, name, address in sorted(order)[:MAX_ADDRESSES])
