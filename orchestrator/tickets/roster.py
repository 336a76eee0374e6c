"""The roster: the list of a run's founders, which the owner has signed, and the file in which a site keeps that.

An invitation is a roster with a ticket for each founder. The file has no secret: a founder's key is in a folder of its
name beside it, into which its ticket has been redeemed.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import ConfigDict, TypeAdapter, ValidationError, with_config

from actors.membership.view import Member
from actors.steps.consensus.committee import founding_text
from actors.transport.security.identity import CERTIFICATE_ERRORS, authority_id, is_signed
from actors.transport.security.succession import Succession
from checkpoint.format.names import PARTICIPANT_NAME
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.user_folders import checked_name
from orchestrator.config.invitation import Sealing, Settings
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.participants.founding import voters_of
from orchestrator.tickets.migrations.rosters import (
    BEFORE_0_12,
    OF_0_12,
    OF_0_13,
    converted,
    former_defaults,
    is_unsigned_format,
)
from orchestrator.tickets.ticket import Ticket, ticket_text

ROSTER = "roster.json"
"""The roster's file in a site's folder."""
VERSION = 4
"""The format that is written. `orchestrator/tickets/migrations/rosters.py` reads the earlier ones."""
DECIDED_BY_DATA = (
    "train.seq_len",
    "train.steps",
    "train.pairs",
    "train.held_out_pairs",
    "train.teaches",
    "train.similar_questions",
    "data.earlier_holdout",
    "model.separator_id",
)
"""The settings that a site without the corpus cannot work out. All are numbers or booleans."""


@with_config(ConfigDict(strict=True, extra="forbid"))
@dataclass(frozen=True)
class Roster:
    """What a site knows of a run before its participants start."""

    run_id: str
    members: tuple[Member, ...]
    """The run's founders. Only an invitation has their addresses."""
    signature: str = ""
    """The owner's signature of the run id and of the members' keys, stages and names, in hex."""
    sealed: Sealing | None = None
    tickets: dict[str, str] = field(default_factory=dict)
    """The text of each founder's ticket, by its name. Founders that have come with tickets of their own have none."""
    version: int = VERSION
    """The format in which it was stored."""

    def ticket_of(self, name: str) -> Ticket:
        """Return a founder's ticket, unchecked. Raises ValueError."""
        if name not in self.tickets:
            raise ValueError(f"it has no ticket for {name}")
        ticket = Ticket.from_stored(self.tickets[name])
        if (ticket.run_id, ticket.name) != (self.run_id, name):
            raise ValueError(f"the ticket of {name} is for another participant or run")
        return ticket

    def is_signed_by(self, authority: bytes) -> bool:
        """Return whether the owner with this PEM certificate has signed the founders."""
        if not self.signature:  # as at a site that joins, whose members have no keys and so make no view
            return False
        text = founding_text(self.run_id, voters_of(self.members))
        try:
            return is_signed(authority_id(authority), text, bytes.fromhex(self.signature))
        except CERTIFICATE_ERRORS:
            return False

    def write(self, folder: Path) -> None:
        """Store it in a site's folder. Raises OSError."""
        with atomic_write(folder / ROSTER, 0o644) as file:
            file.write(json.dumps(dataclasses.asdict(self), indent=2).encode() + b"\n")


_ROSTER = TypeAdapter(Roster)
_SEALING = TypeAdapter(Sealing)


def sealing_in(entries: Mapping[str, Any] | None) -> Sealing | None:
    """Return what `invitation_entries` has made, and a club's notice stores. Raises ValueError."""
    return _SEALING.validate_python(entries.get("sealed")) if entries else None


def site_roster(config: RunConfig) -> Roster:
    """Return the roster of any site that does not launch the whole run. Raises ConfigError.

    A site that joins a run under way has no file. Its ticket has told it only its own names, which have no stage yet,
    and the addresses of some others.
    """
    site = config.site
    if site.has_roster:
        return read_roster(site.folder, verify=site.is_invited)  # a notice was verified when it arrived
    own = [Member("", name, -1, "") for name in site.names]
    others = [Member("", address, 0, address) for address in site.contacts]
    return Roster(config.run_id, (*own, *others))


@dataclass(frozen=True)
class StoredInvitation:
    """The `Invitation` of a roster."""

    settings: Settings
    version: int
    """The format of the roster, which tells the release that has begun its run."""

    @property
    def has_former_defaults(self) -> bool:
        """See `Invitation`."""
        return self.version <= OF_0_12

    @property
    def has_fixed_defaults(self) -> bool:
        """See `Invitation`."""
        return self.version <= OF_0_13

    @property
    def has_former_start(self) -> bool:
        """See `Invitation`."""
        return self.version == BEFORE_0_12

    def defaults(self, config: RunConfig, given: Collection[str]) -> dict[str, Any]:
        """See `Invitation`."""
        return former_defaults(config.model, config.mesh.profile, given) if self.has_former_defaults else {}


def read_invitation(config: RunConfig) -> StoredInvitation | None:
    """Return the invitation of an invited site; None if it cannot be read, which the start then explains."""
    try:
        roster = site_roster(config)
    except ConfigError:
        return None
    any_ticket = roster.ticket_of(roster.members[0].name)  # all of them say the same about the run
    return StoredInvitation(any_ticket.settings, roster.version)


def read_sealing(folder: Path) -> Sealing | None:
    """Return how the invitation in a folder is sealed; None if it is plain, or cannot be read."""
    with contextlib.suppress(ConfigError):  # the start verifies the roster, and says what is wrong with it
        return read_roster(folder, verify=False).sealed
    return None


def read_roster(folder: Path, *, verify: bool) -> Roster:
    """Read the roster in a folder, whichever release has written it. Raises ConfigError.

    Args:
        folder: of a site.
        verify: whether it has to be an invitation: with all tickets, and signed by the owner of those and of the keys
            in the folder. A driver whose participants have their keys on other nodes has only the tickets.
    """
    folder = folder.expanduser()
    path = folder / ROSTER
    try:
        stored = json.loads(path.read_bytes())
        if "version" in stored and stored["version"] > VERSION:
            raise ValueError("a later version of Tessera has written it")
        signed = _typed({key: stored[key] for key in ("run_id", "members", "signature") if key in stored})
        _check_names(signed)  # they become paths
        if verify and not is_unsigned_format(stored):
            _check_signature(signed, folder)
        roster = _typed(stored if stored.get("version", 0) >= OF_0_13 else converted(stored, ticket_text))
        _check_sealing(roster.sealed)
        if verify:
            _check_tickets(roster)
    except (OSError, ValueError, TypeError, OverflowError, RecursionError) as error:
        raise unreadable(folder, error) from None
    return roster


def unreadable(folder: Path, why: Exception | str) -> ConfigError:
    """Return the error for a folder whose roster cannot be used."""
    return ConfigError(f"mesh.invitation_dir: {folder / ROSTER} cannot be read as a roster of `tessera invite`: {why}")


def authorities_in(folder: Path, members: Sequence[Member]) -> Iterator[bytes]:
    """Yield the PEM certificates of the run's owner in a site's folder, and then those of a club's former hosts."""
    for name in ("owner", *(member.name for member in members)):
        with contextlib.suppress(OSError):
            yield (folder / name / "ca.pem").read_bytes()
    for member in members:
        yield from (authority.encode() for authority in Succession.load(folder / member.name).authorities)


def _typed(values: Mapping[str, Any]) -> Roster:
    try:
        return _ROSTER.validate_json(json.dumps(values))
    except ValidationError as error:
        first = error.errors()[0]
        raise ValueError(f"{'.'.join(map(str, first['loc']))}: {first['msg']}") from None


def _check_names(roster: Roster) -> None:
    checked_name(roster.run_id, "The run id")
    names = [checked_name(member.name, "The participant's name", is_person=True) for member in roster.members]
    for name in names:
        if not PARTICIPANT_NAME.fullmatch(name):
            raise ValueError(f"{name!r} cannot be part of the name of a checkpoint file")
    if len(set(names)) < len(names):
        raise ValueError("two participants have the same name")


def _check_signature(roster: Roster, folder: Path) -> None:
    authorities = list(authorities_in(folder, roster.members))
    if authorities and not any(map(roster.is_signed_by, authorities)):
        raise ValueError("the owner of the keys beside it has not signed these participants. Copy both again")


def _check_tickets(roster: Roster) -> None:
    if not roster.members:
        raise ValueError("it has no participants")
    for member in roster.members:
        ticket = roster.ticket_of(member.name)
        for key in DECIDED_BY_DATA:
            if not isinstance(ticket.settings.get(key, 0), int | float):
                raise ValueError(f"{key} is no number")
    if ticket.authority and not roster.is_signed_by(ticket.authority_pem):
        raise ValueError("the owner of its tickets has not signed these participants. Copy it again")


def _check_sealing(sealing: Sealing | None) -> None:
    if sealing is not None:
        bytes.fromhex(sealing.endorsement)
        for key in sealing.keys.values():
            PublicKey.parse(key)
