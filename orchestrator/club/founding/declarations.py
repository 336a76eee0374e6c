"""A lab's declaration: its public keys, its line and its boxes. It has no secret, so it can be sent by mail."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Literal

from annotated_types import Len
from pydantic import TypeAdapter

from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, is_signed
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.folder.lab_seats import chosen_degrees
from orchestrator.config.run_config import ConfigError
from orchestrator.planning.machines.participants_file import SPEEDS, ParticipantEntry, SiteEntry, read_sites
from orchestrator.tickets.people import person_group
from orchestrator.trustees.members import FURTHER_MACHINE
from sharding.plan.splits import DEGREES, Degrees

MAX_BOXES = 64
MAX_FILE_BYTES = 4 << 20


@dataclass(frozen=True)
class DeclaredBox:
    """One machine of a lab. It can hold one stage."""

    name: str
    """The name of its participant."""
    peer_id: str
    credential: str
    """Its certificates, in hex."""
    machine: ParticipantEntry


@dataclass(frozen=True)
class Declaration:
    """What one lab brings to a club."""

    run_id: str
    site: SiteEntry
    """The lab's name and its connections."""
    trustee: str
    """The lab's one public key as a trustee."""
    boxes: Annotated[tuple[DeclaredBox, ...], Len(1, MAX_BOXES)]
    degrees: Degrees
    chosen: tuple[str, ...]
    """The names of the `degrees` that the lab has chosen itself. The planner chooses the others."""
    version: Literal[1] = 1
    second: DeclaredBox | None = None
    """With `layout.majority_cuts`, the key with which a lab's only box holds a second stage. Other declarations are
    stored without this field."""

    @property
    def participants(self) -> tuple[DeclaredBox, ...]:
        """The names and keys with which the lab can hold stages."""
        return (*self.boxes, self.second) if self.second else self.boxes

    @property
    def values(self) -> dict[str, Any]:
        """It as JSON types."""
        return dict(_DECLARATION.dump_python(self, mode="json", exclude=None if self.second else {"second"}))

    def signed(self, identity: Identity) -> bytes:
        """Return the declaration as it is sent and stored, given the key of its first box."""
        values = self.values
        return json.dumps({"declaration": values, "signature": identity.sign(_text(values)).hex()}, indent=1).encode()

    @staticmethod
    def parse(data: bytes) -> Declaration:
        """Read what `signed` has returned. See `is_certified` for whose it is. Raises ValueError."""
        try:
            values = json.loads(data)
            found = _DECLARATION.validate_python(values["declaration"])
            signature = bytes.fromhex(values["signature"])
        except KeyError, TypeError, RecursionError:
            raise ValueError("it is no declaration") from None
        if not is_signed(found.boxes[0].peer_id, _text(values["declaration"]), signature):
            raise ValueError("its lab has not signed it")
        PublicKey.parse(found.trustee)
        has_speeds = all(any(getattr(box.machine, key) for key in SPEEDS) for box in found.boxes)
        if not (has_speeds and set(found.chosen) <= set(DEGREES)):
            raise ValueError("no command writes this")
        return found

    def is_certified(self, crypto: RunCrypto) -> bool:
        """Whether each box has a key of its own, which a ticket of this club has certified for this lab."""
        boxes = self.participants
        if len({box.peer_id for box in boxes}) + len({box.name for box in boxes}) < 2 * len(boxes):
            return False
        for box in boxes:
            try:
                credential = bytes.fromhex(box.credential)
            except ValueError:
                return False
            if not crypto.certified(box.peer_id, credential) or crypto.certified_name(credential) != box.name:
                return False
            if crypto.group(credential) != person_group(self.site.name):
                return False
        return True


_DECLARATION = TypeAdapter(Declaration)


def _text(values: object) -> bytes:
    return b"tessera declaration " + json.dumps(values, sort_keys=True).encode()


@dataclass(frozen=True)
class Lab:
    """A site of a participants file."""

    site: SiteEntry
    boxes: tuple[ParticipantEntry, ...]
    """An entry for each machine."""

    def declaration(
        self, run_id: str, identities: Sequence[Identity], trustee: str, degrees: Degrees, given: Collection[str]
    ) -> Declaration:
        """Return the lab's declaration.

        Args:
            run_id: of the club.
            identities: a certified key for each box, and perhaps one for a second stage of the first.
            trustee: the lab's public key.
            degrees: as the lab's settings have them.
            given: the keys of the settings that the lab has chosen.
        """
        boxes = []
        for identity, machine in zip(identities, (*self.boxes, self.boxes[0]), strict=False):
            credential = RunCrypto(identity, run_id).credential.hex()
            boxes.append(DeclaredBox(identity.name, identity.peer_id, credential, machine))
        second = boxes.pop() if len(boxes) > len(self.boxes) else None
        return Declaration(run_id, self.site, trustee, tuple(boxes), degrees, chosen_degrees(given), second=second)


def read_labs(path: str) -> list[Lab]:
    """Return the sites of a participants file. Raises ConfigError."""
    labs = []
    for site, entries in read_sites(path):
        if sum(entry.count for entry in entries) > MAX_BOXES:
            raise ConfigError(f"{path}: {site.name} has more than {MAX_BOXES} machines.")
        boxes = tuple(replace(entry, name="", count=1) for entry in entries for _ in range(entry.count))
        labs.append(Lab(replace(site, count=1), boxes))
    return labs


def lab_named(labs: Sequence[Lab], name: str, path: str) -> Lab:
    """Return a member's own site, which a file of one site need not name. Raises ConfigError."""
    for lab in labs:
        is_unnamed = len(labs) == 1 and lab.site.name == SiteEntry.name
        if is_unnamed or lab.site.name.lower() == name.lower():
            return replace(lab, site=replace(lab.site, name=name))
    listed = ", ".join(lab.site.name for lab in labs)
    raise ConfigError(f"Your lab is called {name} in this club, but the sites of {path} are {listed}.")


def lab_of(participant: str) -> str:
    """Return the name of the lab to which a box belongs."""
    return FURTHER_MACHINE.sub("", participant)


def own_declaration(folder: Path) -> Path:
    """Return where a lab keeps a copy of its declaration, which a later host needs, given its first box's folder."""
    return folder / f"{folder.name}.declaration"


def read_mailed(path: Path) -> bytes:
    """Return a declaration or a founding as it was written; nothing if the file has none. Raises ConfigError.

    Mail and editors change encodings and the ends of lines, and put text around it. All members need the same bytes.
    """
    try:
        with path.expanduser().open("rb") as file:
            data = file.read(MAX_FILE_BYTES)
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}.") from None
    text = data.decode(json.detect_encoding(data), "replace").replace("\N{NO-BREAK SPACE}", " ")
    try:
        values, _ = json.JSONDecoder().raw_decode(text, max(0, text.find("{")))
        return json.dumps(values, indent=1).encode()
    except ValueError, RecursionError:
        return b""


def write_for_mail(path: Path, data: bytes) -> None:
    """Write a file that has no secret. Raises OSError."""
    with atomic_write(path, 0o644) as file:
        file.write(data)
