"""What a host and its guests tell each other before their participants start.

A guest sends an `Application`, and gets the host's newest `Notice`. The host signs its notices, so every member can
pass them on. Each machine keeps the newest one, and starts from it while the host is off. A guest who gets an older
notice than her own answers with a `Correction`.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from pydantic import TypeAdapter

from actors.membership.view import Member
from actors.participant.storage.state_dir import CORRECTION, NOTICE
from actors.transport.security.identity import Owner, authority_id, is_signed
from actors.transport.wire.levels import NEWEST_LEVEL
from checkpoint.format.hashing import digest
from checkpoint.format.names import CheckpointId
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.s3 import S3Service
from orchestrator.config.run_config import ConfigError
from orchestrator.hosting.phase import Phase, Version, VersionState, version_of
from orchestrator.planning.offers import Offer
from orchestrator.run.participants.invitations import RunData, write_roster
from sharding.train_config import TrainConfig

SIGNED = b"tessera/notice/1\n"
LEVEL_OF_FIRST_NOTICES = 11


@dataclass(frozen=True)
class Notice:
    """The host's word on how the run starts. While it has no founders, the host still gathers people."""

    run_id: str
    number: int
    """Counts how often the host has gathered people: for each training, after a failed start, and for serving."""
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
    phase: Phase = Phase.GATHERING
    versions: tuple[Version, ...] = ()
    """All that the club has begun, the oldest first. While it trains, the last one is under way."""
    answering: int = 0
    """The number of the version that answers requests; 0 during the first training."""
    report: str = ""
    """Follows the run id in the name of the report's folder, so that each run has its own records."""
    level: int = NEWEST_LEVEL
    """The newest level of the protocol that the host has spoken when it wrote this."""

    @property
    def first_timeline(self) -> int:
        """The timeline with which its run begins. It is above those of all earlier notices."""
        return int(self.settings.get("checkpoint.first_timeline", 0))

    @property
    def in_training(self) -> Version | None:
        """The version that its run trains, or that the host gathers people for."""
        return next((one for one in self.versions[-1:] if one.state is VersionState.TRAINING), None)

    def continues(self, earlier: Notice, *, has_decided: bool) -> bool:
        """Whether a member who goes from an earlier notice to this one loses no training.

        Args:
            earlier: the notice that the member has.
            has_decided: whether the member has seen a decision of that notice's run. Until then, its training may
                begin anew with other people.
        """
        for known in earlier.versions:
            is_under_way = known.state is VersionState.TRAINING
            if is_under_way and not has_decided:
                continue
            found = version_of(self.versions, known.number)
            if found is None or not found.is_same_training(known):
                return False
            if found.state is VersionState.TRAINING and not (is_under_way and self.number == earlier.number):
                return False
        return True

    @property
    def local_settings(self) -> list[str]:
        """The settings with which a machine has room for its stage. Its person may override them."""
        return ["local.dtype=auto"] * self.in_bf16 + ["local.activation_checkpointing=true"] * self.recomputes

    @property
    def serves(self) -> bool:
        """Whether its run only answers requests, or the host gathers people for such a run."""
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
            notice = _NOTICE.validate_python(values["notice"])
            return notice if "phase" in values["notice"] else _with_phase(notice)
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
    timeline: int = 0
    """The highest one of which it has a checkpoint. The next run begins above it."""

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


@dataclass(frozen=True)
class Correction:
    """A member's own notice, for a host who has offered an older one."""

    signed: str
    """The notice as `Notice.signed` has returned it."""
    has_decided: bool
    """Whether the member has seen a decision of its run."""

    def to_bytes(self) -> bytes:
        """Return the correction as it is sent."""
        return CORRECTION + _CORRECTION.dump_json(self)

    @staticmethod
    def parse(data: bytes) -> Correction:
        """Read what `to_bytes` has returned. Raises ValueError."""
        return _CORRECTION.validate_json(data.removeprefix(CORRECTION))


_NOTICE = TypeAdapter(Notice)
_APPLICATION = TypeAdapter(Application)
_CORRECTION = TypeAdapter(Correction)


def run_hash(notice: Notice) -> str:
    """Return `Version.run` for the training that a notice founds."""
    return digest(json.dumps([notice.settings, notice.founding], sort_keys=True).encode())[:16]


def _with_phase(notice: Notice) -> Notice:
    """Complete a notice of release 4eb6c0eb, which knows one version and says its phase only by its settings."""
    founded = Phase.SERVING if notice.serves else Phase.TRAINING
    phase = founded if notice.founders else Phase.GATHERING
    return with_first_version(replace(notice, phase=phase, level=LEVEL_OF_FIRST_NOTICES))


def with_first_version(notice: Notice) -> Notice:
    """Return a notice about a club's first version, with what its settings say of that."""
    settings = notice.settings
    if not notice.serves:
        steps = settings.get("train.steps", TrainConfig.steps)
        first = Version(1, run=run_hash(notice), first_timeline=notice.first_timeline, steps=steps)
        return replace(notice, versions=(first,))
    id = CheckpointId(settings.get("checkpoint.resume_timeline", 0), settings.get("checkpoint.resume_commit", 0))
    manifest = settings.get("checkpoint.resume_manifest", "")
    first = Version(1, VersionState.FINISHED, steps=id.commit, checkpoint=id.folder, manifest=manifest)
    return replace(notice, versions=(first,), answering=1, report="-serve")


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
