"""What the host's machine keeps of a club beyond its processes: authority, port, and tickets' names."""

from __future__ import annotations

import contextlib
import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal

from pydantic import TypeAdapter

from actors.nat.tunnel.protocol import DEFAULT_PORT
from actors.participant.storage.state_dir import DECLARED_BOX, joined_folder, joined_folders
from actors.transport.security.identity import Identity, Owner
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.log.head import FILE as HEAD
from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.active_runs import find_run
from orchestrator.run.local.join_lock import running_join
from orchestrator.tickets.people import free_name, person_group
from orchestrator.trustees.members import FURTHER_MACHINE

# In the host's folder. The last two are folders with a file for each name, so that commands need no lock.
FILE = "training.json"
TICKETS = "tickets.names"
REVOKED = "revoked.names"
DECLARED = "labs.declared"
"""The folder with the labs' declarations, if the club is founded in advance."""

HOST_FILES = "host-files.json"
"""What the host's config files said when it last named them."""

DEFAULT_ID = "club"
DEFAULT_NAME = "host"
"""A certificate's name has at most 64, and a further machine adds its number."""


def hosted_here(run_id: str) -> Training | None:
    """Return the club that a command means. Without an id, a run under way goes before one that rests."""
    training = Training.find(run_id)
    if training is not None and running_join(training.folder) is None:
        with contextlib.suppress(ConfigError):  # no run is under way
            return Training.find(find_run(run_id, "", as_owner=True)[1])
    return training


def is_stray(folder: Path) -> bool:
    """Whether a `tessera host` without a config file has begun this club beside another, and invited nobody.

    Such a folder may be left of a command that was meant for the other club. So only its name selects it.
    """
    if folder.parent.name != DEFAULT_ID or not (folder / FILE).exists():
        return False
    if (folder / HOST_FILES).exists() or any((folder / TICKETS).glob("*")):
        return False
    others = [other for other in joined_folders("") if other.parent.name != DEFAULT_ID]
    is_beside = any((other / FILE).exists() or (other / DECLARED_BOX).exists() for other in others)
    return is_beside and not (folder / HEAD).exists()


@dataclass(frozen=True)
class Training:
    """A club that this machine hosts. Its methods raise OSError."""

    run_id: str
    name: str
    """The name of the host's participant."""
    port: int = DEFAULT_PORT
    address: str = ""
    """The address that the host's person has named for others; empty to find it at each start."""
    contacts: tuple[str, ...] = ()
    """The addresses that tickets have."""
    asked: dict[str, Any] = field(default_factory=dict)
    """The shared settings as the config had them at the start. A repeated command must have the same."""
    version: Literal[1] = 1
    is_relayed: bool = False
    """Whether `address` is that of a `tessera relay`, with its port."""
    further_relays: tuple[str, ...] = ()
    """The relays of `mesh.relays`, with their ports."""

    @property
    def relays(self) -> tuple[str, ...]:
        """All at which the members meet."""
        return tuple(dict.fromkeys([*[self.address] * self.is_relayed, *self.further_relays]))

    @property
    def meeting_places(self) -> tuple[str, ...]:
        """The addresses at which a member looks for the others from anywhere."""
        return tuple(dict.fromkeys([*self.contacts[:1], *self.further_relays]))

    @staticmethod
    def find(run_id: str, name: str = "") -> Training | None:
        """Return the club of this id, or for an empty id the one that was started last. Raises ConfigError.

        If this machine has hosted several clubs of one name, the host's `name` or an id such as `club/Ada` chooses.
        """
        paths = [folder / FILE for folder in joined_folders(run_id) if (folder / FILE).exists()]
        paths = [one for one in paths if one.parent.name == name] or paths
        if not paths:
            return None
        if run_id and paths[1:]:
            hosts = [one.parent.name for one in paths]
            raise ConfigError(
                f"This machine hosts several clubs called {run_id}. Choose one: `tessera host` takes --name "
                f"{' or '.join(hosts)}, and other commands take {run_id}/{hosts[0]} for {run_id}."
            )
        path = max(paths, key=lambda one: (not is_stray(one.parent), one.stat().st_mtime))
        try:
            return TypeAdapter(Training).validate_json(path.read_bytes())
        except ValueError:
            raise ConfigError(f"{path} is damaged or of a later version of Tessera. Restore it from a copy.") from None

    @property
    def folder(self) -> Path:
        """Has all keys, votes and checkpoints of this machine."""
        return joined_folder(self.run_id, self.name)

    def owner(self) -> Owner:
        """Return the training's authority, which the first call makes. Raises IdentityError."""
        return Owner.load_or_create(self.folder / "owner")

    def identity(self) -> Identity:
        """Return the certified key of the host's participant, which the first call makes. Raises IdentityError."""
        identity = Identity.load_or_create(self.folder / self.name)
        if not identity.has_certificate:
            owner = self.owner()
            issued = owner.issue(identity.public_key, self.name, self.run_id, holder=person_group(self.name))
            identity.install(issued, owner.ca_pem)
        return identity

    def save(self) -> None:
        """Write it, unless the disk has the same. So a full disk does not keep the host from coming back."""
        path = self.folder / FILE
        data = json.dumps(asdict(self), indent=1).encode()
        if not path.exists() or path.read_bytes() != data:
            with atomic_write(path) as file:
                file.write(data)
        path.touch()

    def invite(self, person: str) -> str:
        """Note a new ticket for a person, and return its name."""
        (self.folder / TICKETS).mkdir(exist_ok=True)
        name = free_name(person, (self.name, *self._names(TICKETS), *self.revoked()))
        (self.folder / TICKETS / name).touch(exist_ok=False)
        return name

    def person_of(self, name: str) -> str:
        """Return whose machine has this name, spelled as in her first ticket: Ada for Ada-2 and for ada."""
        known = {one.lower(): one for one in (self.name, *self._names(TICKETS))}
        return known.get(FURTHER_MACHINE.sub("", name).lower()) or known.get(name.lower()) or name

    def invited(self) -> list[str]:
        """Return the names of all tickets that are not revoked."""
        return sorted(set(self._names(TICKETS)) - set(self.revoked()))

    def revoke(self, name: str) -> None:
        """Note that a ticket, or a delegate, is taken back."""
        (self.folder / REVOKED).mkdir(exist_ok=True)
        (self.folder / REVOKED / name).touch()

    def revoked(self) -> list[str]:
        """Return the names that `revoke` has noted."""
        return self._names(REVOKED)

    def _names(self, kind: str) -> list[str]:
        return sorted(path.name for path in (self.folder / kind).glob("*"))
