"""Tickets: one line of text with all that somebody needs to join a run that is under way.

A ticket has a voucher (`actors/transport/security/vouchers.py`), the settings that all participants share, and the
addresses of some of them. Whoever has it can take one participant's place in the run, so it is sent like a password.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

import msgpack

from actors.interface.status import MeshStatus
from actors.steps.consensus.decision import REFERENCE
from actors.transport.connections.address import on_loopback, split_address
from actors.transport.security.vouchers import Voucher
from checkpoint.format.names import PARTICIPANT_NAME
from checkpoint.storage.s3 import S3Service
from checkpoint.storage.user_folders import checked_name
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.pasted_ticket import (
    MAX_CHARACTERS,
    PREFIX,
    packed_tickets,
    version_in,
    wrapped,
)
from orchestrator.config.roster import RunData
from orchestrator.config.run_config import ConfigError

MAX_ADDRESSES = 8
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

Settings = Mapping[str, Any]
"""Key such as `train.steps` -> value."""


def is_ticket(text: str) -> bool:
    """Whether a text is meant as a ticket, of any version."""
    return version_in(text) is not None and not re.match(r"[\w.]+=.", text)


@dataclass(frozen=True)
class Ticket:
    """An invitation for somebody whose key is not known yet: all that a machine needs to find a run and be let in.

    `tessera ticket` makes one and prints `encode()`; `tessera join` and `tessera doctor` read it with `decode`. It
    contains the private key of its voucher, with which the newcomer signs a certificate for a key of its own. So it is
    a secret, and must not appear in logs or reports.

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
        return wrapped(zlib.compress(msgpack.packb(values), 9))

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
            values = _unpack(found[0])
            run_id, name, settings, data, addresses, authority, certificate, key, *later = values
            decision = later[0] if later else ""
            if not REFERENCE.fullmatch(decision):
                raise ValueError("its decision")
            ticket = cls(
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
            ticket.voucher.check(ticket.authority)
            beginning = ticket.voucher.beginning
            expiry = ticket.expiry
        except (ValueError, TypeError, OverflowError) as error:
            raise ConfigError(
                f"This ticket is damaged ({error}). Copy it again, from its first to its last character."
            ) from None
        issuer, _ = ticket.addresses[0]
        renewal = "".join(extension.renewal_advice(ticket.settings, issuer) for extension in CONFIG_EXTENSIONS.all())
        check_dates(run_id, beginning, expiry, lambda: is_renewed(ticket), renewal)
        return ticket


def check_dates(
    run_id: str, beginning: datetime, expiry: datetime, is_renewed: Callable[[], bool] = lambda: False, advice: str = ""
) -> None:
    """Raise ConfigError for a ticket that is not valid now, by this machine's clock.

    Args:
        run_id: of the ticket.
        beginning: of its validity.
        expiry: of its validity.
        is_renewed: whether this machine has a valid certificate in place of an expired ticket.
        advice: follows the message about an expired ticket.
    """
    now = datetime.now(UTC)
    if now < beginning:
        raise ConfigError(
            f"This ticket was made later than now, {now:%Y-%m-%d %H:%M} UTC, as this machine says. Set its clock."
        )
    if expiry < now and not is_renewed():
        raise ConfigError(
            f"This ticket has expired on {expiry:%Y-%m-%d}. Ask the owner of run {run_id} for another one, or set "
            f"the clock of this machine.{advice}"
        )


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
