"""What a host and its guests tell each other before their participants start.

A guest sends an `Application`, and gets the host's newest `Notice`. The host signs its notices, so every member can
pass them on. Each machine keeps the newest one, and starts from it while the host is off.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from pydantic import TypeAdapter

from actors.membership.view import Member
from actors.participant.storage.state_dir import NOTICE
from actors.transport.security.identity import Owner, authority_id, is_signed
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.s3 import S3Service
from orchestrator.config.run_config import ConfigError
from orchestrator.planning.offers import Offer
from orchestrator.run.participants.invitations import RunData, write_roster

SIGNED = b"tessera/notice/1\n"


@dataclass(frozen=True)
class Notice:
    """The host's word on how the run starts. While it has no founders, the host still gathers people."""

    run_id: str
    number: int
    """Counts how often the host has gathered people: for the training, again after a failed start, and for serving."""
    host: str
    """The name of the host's participant."""
    settings: dict[str, Any]
    """What all participants share, by keys such as `train.steps`."""
    data: RunData
    founders: tuple[Member, ...] = ()
    """The participants that the run begins with. The first one is the host's."""
    founding: str = ""
    """The owner's `founding_signature`."""
    sealed: dict[str, Any] | None = None
    """What `invitation_entries` returns."""
    missing: str = ""
    """While the host gathers people, a sentence that says what it waits for."""
    version: Literal[1] = 1
    in_bf16: bool = False
    """Whether the stages were cut for GPUs that compute in bf16."""
    recomputes: bool = False
    """Whether they were cut for activation checkpointing."""
    chosen: str = ""
    """A sentence on the settings that the planner has chosen."""
    s3: S3Service = field(default_factory=S3Service)
    """Where the S3 URLs of its settings lead."""

    @property
    def local_settings(self) -> list[str]:
        """The settings with which a machine has room for its stage. Its person may override them."""
        return ["local.dtype=auto"] * self.in_bf16 + ["local.activation_checkpointing=true"] * self.recomputes

    @property
    def serves(self) -> bool:
        """Whether the training has ended, and this notice is about serving its model."""
        return bool(self.settings.get("serve.only"))

    def replaces(self, other: Notice | None) -> bool:
        """Whether the host has written this notice after the other one."""
        return other is None or (self.number, bool(self.founders)) > (other.number, bool(other.founders))

    def signed(self, owner: Owner) -> bytes:
        """Return the notice as it is sent and stored."""
        values = asdict(self)
        return json.dumps({"notice": values, "signature": owner.sign(_text(values)).hex()}, indent=1).encode()

    @staticmethod
    def parse(data: bytes, authority: bytes) -> Notice:
        """Read what the owner with this PEM certificate has signed. Raises ValueError for anything else."""
        try:
            values = json.loads(data)
            if not is_signed(authority_id(authority), _text(values["notice"]), bytes.fromhex(values["signature"])):
                raise ValueError("the run's owner has not signed it")
            return _NOTICE.validate_python(values["notice"])
        except (KeyError, TypeError, RecursionError):
            raise ValueError("it is no notice") from None


@dataclass(frozen=True)
class Application:
    """What a machine that waits for the start says about itself."""

    credential: str
    """Its certificates, in hex."""
    trustee: str
    """The public key with which its person would be a trustee."""
    offer: Offer

    def to_bytes(self) -> bytes:
        """Return the application as it is sent."""
        return _APPLICATION.dump_json(self)

    @staticmethod
    def parse(data: bytes) -> Application:
        """Read what `to_bytes` has returned. Raises ValueError."""
        return _APPLICATION.validate_json(data)

    def named(self, name: str, person: str) -> Application:
        """Return it with the names that its certificates have, whatever the machine has claimed."""
        return replace(self, offer=replace(self.offer, name=name, person=person))


_NOTICE, _APPLICATION = TypeAdapter(Notice), TypeAdapter(Application)


def _text(values: object) -> bytes:
    return SIGNED + json.dumps(values, sort_keys=True).encode()


def stored_notice(folder: Path, authority: bytes) -> Notice | None:
    """Return the notice in a site's folder; None if it has none. Raises ConfigError for a damaged one."""
    try:
        return Notice.parse((folder / NOTICE).read_bytes(), authority)
    except FileNotFoundError:
        return None
    except ValueError:
        raise ConfigError(
            f"{folder / NOTICE} is damaged or of a later version of Tessera. Every member has this file: copy theirs."
        ) from None


def store_notice(folder: Path, signed: bytes) -> None:
    """Keep a signed notice in a site's folder. Raises OSError."""
    with atomic_write(folder / NOTICE) as file:
        file.write(signed)


def write_founders(folder: Path, notice: Notice) -> None:
    """Write the roster from which a founder's site starts. Raises OSError."""
    write_roster(folder, notice.run_id, notice.data, notice.founders, notice.founding, sealed=notice.sealed)
