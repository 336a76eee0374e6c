"""What a host and its guests tell each other before their participants start.

A guest sends an `Application`, and gets the host's newest `Notice`, which describes one run. There are two formats:

1. Until the club's log has its first entry, the notice is all that members have, so it lists every version and
   charter. That is so for the founding, and for a club stored without a log. A guest who then gets an older notice
   than its own answers with a `Correction`.
2. Afterwards a notice counts only as an entry of the log. It names the entry that it follows, and has only the versions
   that its run needs. `ClubState.notice` fills in the rest.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from pydantic import TypeAdapter

from actors.membership.view import Member
from actors.migrations.levels import LAST_LEVEL
from actors.participant.storage.state_dir import CORRECTION, NOTICE
from actors.steps.consensus.timeline import MAX_ROLLBACKS
from actors.transport.security.identity import Owner, authority_id, is_signed
from actors.transport.security.succession import Succession
from checkpoint.format.hashing import digest
from checkpoint.format.names import CheckpointId
from checkpoint.sealing.format.charter import Charter, begins_with, is_chain
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.s3 import S3Service
from orchestrator.club.formats.charters import obeys
from orchestrator.club.formats.labs import AUTOMATIC, LabsPlan, SignedCut
from orchestrator.club.formats.versions import Phase, Version, VersionState, version_of
from orchestrator.config.invitation import RunData
from orchestrator.config.run_config import ConfigError
from orchestrator.migrations import notices
from orchestrator.migrations.stored_settings import completed
from orchestrator.planning.offers import Offer
from orchestrator.tickets.roster import Roster, sealing_in
from sharding.plan.splits import as_stored

SIGNED = b"tessera/notice/1\n"


@dataclass(frozen=True)
class Fallback:
    """What the host has signed in advance, so that members can serve a version without the host; see `fallback.py`."""

    settings: dict[str, Any]
    foundings: dict[str, str]
    """The founding signature of each list of guests."""


@dataclass(frozen=True)
class Ending:
    """What a member adds to the notice of a training run that has ended, to make the one that serves it."""

    checkpoint: str
    manifest: str
    first_timeline: int
    founders: str
    """One of the lists of the `Fallback`."""
    is_worse: bool = False
    """Whether the version before it goes on answering."""

    def added_to(self, signed: bytes) -> bytes:
        """Return the notice as it is sent and stored."""
        return json.dumps({**json.loads(signed), "ending": asdict(self)}, indent=1).encode()


_OF_A_NODE = ("node", "cores")
OF_A_START = tuple(f"checkpoint.{name}" for name in ("resume_", "resumed_", "first_", "held_out", "is_restart"))
"""The beginnings of the keys of the only settings that a switch may name."""


@dataclass(frozen=True)
class CutStart:
    """What the log adds to the notice of a training, to make that of a later run with another of its cuts."""

    number: int
    cut: SignedCut
    settings: dict[str, Any]
    """Those that name the checkpoint, if there is one, and those that the trustees have decided since the founding."""
    club: str
    charter: str
    host: str = ""
    sealed: dict[str, Any] | None = None
    """These four and `number` are the fields of `Notice`. Without `sealed`, the notice keeps its own."""

    def added_to(self, signed: bytes) -> bytes:
        """Return the notice as it is sent and stored. An earlier start is replaced."""
        # Votes cover these bytes, so the fields that a seat has gained are left out at 0.
        cut = asdict(
            self, dict_factory=lambda items: as_stored(item for item in items if item[1] or item[0] not in _OF_A_NODE)
        )
        return json.dumps({**json.loads(signed), "cut": cut}, indent=1).encode()


@dataclass(frozen=True)
class Notice:
    """The host's word on how the run starts. While it has no founders, the host still gathers people."""

    run_id: str
    number: int
    """Counts how often the host has gathered people: for each training run, after a failed start, and for serving."""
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
    version: Literal[1, 2] = 1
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
    """The number of the version that answers requests; 0 during the first training run."""
    report: str = ""
    """The suffix that follows the run id in the name of the report's folder, so that each run has its own records."""
    level: int = LAST_LEVEL
    """The protocol level of the release that wrote it; see `actors.migrations.levels`."""
    charters: tuple[Charter, ...] = ()
    """The club's first charter and all that have followed it. There is none until its founders are known."""
    contacts: tuple[str, ...] = ()
    """The address of the host, and those of the relays."""
    relays: tuple[str, ...] = ()
    relay_pass: str = ""
    """The `RelayPass` with which members attach to them."""
    fallback: Fallback | None = None
    chat_tokens: int = 0
    """The host's `serve.chat_tokens`, for the time in which the host is off."""
    club: str = ""
    """In format 2, the hash of the club's first charter."""
    charter: str = ""
    """In format 2, the hash of the charter that its settings obey."""
    entry: int = 0
    """In format 2, the last entry of the log that the host has known."""
    recipe: dict[str, Any] = field(default_factory=dict)
    """The shared settings that the host has chosen for the newest training. A successor begins with them."""
    labs: LabsPlan | None = None
    """How the boxes of labs use their cards. The notice of any other club is stored without this field."""

    @property
    def run(self) -> tuple[int, str]:
        """Equal for all copies of the notice of one run, whatever the log has added to them."""
        return self.number, self.founding

    @property
    def first_timeline(self) -> int:
        """The timeline with which its run begins. It is above those of all earlier notices."""
        return int(self.settings.get("checkpoint.first_timeline", 0))

    @property
    def first_commit(self) -> int:
        """The commit with which its run begins."""
        return int(self.settings.get("checkpoint.resume_commit") or 0)

    @property
    def in_training(self) -> Version | None:
        """The version that its run trains, or that the host gathers people for."""
        return next((one for one in self.versions[-1:] if one.state is VersionState.TRAINING), None)

    @property
    def parent(self) -> Version | None:
        """The version from whose checkpoint the one in training has started. `ClubState.notice` has all versions."""
        return version_of(self.versions, self.in_training.parent) if self.in_training else None

    @property
    def is_first(self) -> bool:
        """Whether it is about the club's first training run, for which the stages are cut."""
        return len(self.versions) == 1 and self.in_training is not None

    @property
    def is_founded_in_advance(self) -> bool:
        """Whether its founders were chosen from declarations. They come whenever their schedulers let them."""
        return self.is_first and bool(self.founders) and self.labs is not None and bool(self.labs.declared)

    def continues(self, earlier: Notice, *, has_decided: bool) -> bool:
        """Whether a member who goes from an earlier notice to this one loses no training. Both are of format 1.

        Args:
            earlier: the notice that the member has.
            has_decided: whether the member has seen a decision of that notice's run. Until then, its training may
                begin anew with other people.
        """
        has_history = has_decided or any(one.state is not VersionState.TRAINING for one in earlier.versions)
        if has_history and not begins_with(self.charters, earlier.charters):
            return False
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
        settings = ["local.dtype=auto"] * self.in_bf16 + ["local.activation_checkpointing=true"] * self.recomputes
        for name in AUTOMATIC:
            if self.labs is not None and name in self.labs.automatic:
                settings.append(f"local.{name}=auto")
        return settings

    @property
    def serves(self) -> bool:
        """Whether its run only answers requests, or the host gathers people for such a run."""
        return bool(self.settings.get("serve.only"))

    def replaces(self, other: Notice | None) -> bool:
        """Whether the host has written this notice after the other one."""
        return other is None or (self.number, bool(self.founders)) > (other.number, bool(other.founders))

    def signed(self, owner: Owner) -> bytes:
        """Return the notice as it is sent and stored."""
        values = asdict(self if self.version == 1 else self._for_log(), dict_factory=as_stored)
        if self.labs is None:
            del values["labs"]
        elif not self.labs.cuts:
            del values["labs"]["cuts"], values["labs"]["switch_s"]
        for charter in values["charters"]:  # format 1 has none that a log has made
            del charter["removed"], charter["entry"], charter["ballot"]
        return json.dumps({"notice": values, "signature": owner.sign(_text(values)).hex()}, indent=1).encode()

    def _for_log(self) -> Notice:
        needed = (one for one in self.versions if one.number in (self.answering, self.versions[-1].number))
        return replace(self, versions=tuple(one.without_contributions for one in needed), charters=())

    @staticmethod
    def parse(data: bytes, authority: bytes, known: Sequence[Charter] = ()) -> Notice:
        """Read what a club's host has signed. Raises ValueError for anything else.

        Args:
            data: as it is sent and stored.
            authority: the PEM certificate of the host.
            known: the reader's charters. A notice that goes on from these may be signed by a successor.
        """
        try:
            values = json.loads(data)
            stored = values["notice"]
            notice = _NOTICE.validate_python(stored)
            charters = notice.charters
            if known and begins_with(charters, known):
                authority = charters[-1].authority.encode()
            authority = next((one.authority.encode() for one in known if one.digest == notice.charter), authority)
            if not is_signed(authority_id(authority), _text(stored), bytes.fromhex(values["signature"])):
                raise ValueError("the run's owner has not signed it")
            if lacking := notices.lacking_fields(stored, authority.decode()):
                notice = _NOTICE.validate_python(stored | lacking)
            if notices.has_no_versions(stored):
                notice = with_first_version(notice)
            if "ending" in values:
                notice = _served(notice, _ENDING.validate_python(values["ending"]))
            if notice.version == 1:
                _check_charters(notice, authority)
            if "cut" in values:
                notice = _with_cut(notice, _CUT_START.validate_python(values["cut"]))
            return notice
        except KeyError, TypeError, RecursionError:
            raise ValueError("it is no notice") from None


@dataclass(frozen=True)
class Application:
    """What a machine that waits for the start says about itself."""

    credential: str
    """The machine's certificates, in hex."""
    trustee: str
    """The public key with which its person would be a trustee."""
    offer: Offer
    timeline: int = 0
    """The highest one of its checkpoints and of its last run. The next run begins above it."""
    room: int | None = None
    """The bytes that it has for the checkpoints of a training run; None if that is not known."""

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
    """A member's own notice: for a host who has offered an older one of format 1, or with the report of a failure."""

    signed: str
    """The notice as `Notice.signed` has returned it."""
    has_decided: bool
    """Whether the member has seen a decision of its run."""
    failure: str = ""
    """Why the member could not start its stage in that run."""

    def to_bytes(self) -> bytes:
        """Return the correction as it is sent."""
        return CORRECTION + _CORRECTION.dump_json(self)

    @staticmethod
    def parse(data: bytes) -> Correction:
        """Read what `to_bytes` has returned. Raises ValueError."""
        return _CORRECTION.validate_json(data.removeprefix(CORRECTION))


_NOTICE = TypeAdapter(Notice)
_APPLICATION = TypeAdapter(Application)
_ENDING = TypeAdapter(Ending)
_CUT_START = TypeAdapter(CutStart)
_CORRECTION = TypeAdapter(Correction)


def is_signed_by(signed: bytes, authority: bytes) -> bool:
    """Whether the host with this PEM certificate has signed a notice."""
    with contextlib.suppress(ValueError):
        Notice.parse(signed, authority)
        return True
    return False


def run_hash(notice: Notice) -> str:
    """Return `Version.run` for the training run that a notice founds."""
    return digest(json.dumps([notice.settings, notice.founding], sort_keys=True).encode())[:16]


def _check_charters(notice: Notice, authority: bytes) -> None:
    """Raise ValueError unless the trustees have agreed to who signs a notice, and to who can open its model."""
    charters = notice.charters
    if charters and not (is_chain(charters) and charters[-1].authority.encode() == authority):
        raise ValueError("its charter is not one that the trustees have signed")
    if notice.founders and not obeys(notice.settings, charters):
        raise ValueError("its settings are not those of its charter")


def _served(notice: Notice, ending: Ending) -> Notice:
    """Return the notice that serves a training run's model, as its `Fallback` allows. Raises ValueError, KeyError."""
    fallback = notice.fallback
    training = notice.in_training
    id = CheckpointId.parse(ending.checkpoint)
    if fallback is None or training is None or id is None or not notice.first_timeline <= id.timeline:
        raise ValueError("its host has allowed no serving of this checkpoint")
    if not id.timeline < ending.first_timeline <= notice.first_timeline + MAX_ROLLBACKS + 1:
        raise ValueError("its timeline cannot follow on those of the training")
    version = replace(training, state=VersionState.FINISHED, checkpoint=ending.checkpoint, manifest=ending.manifest)
    answering = (version_of(notice.versions, notice.answering) if ending.is_worse else None) or version
    id = CheckpointId.parse(answering.checkpoint) or id
    start = {"resume_timeline": id.timeline, "resume_commit": id.commit, "resume_manifest": answering.manifest}
    start |= {"first_timeline": ending.first_timeline}
    return replace(
        notice,
        number=notice.number + 1,
        settings=fallback.settings | {f"checkpoint.{name}": value for name, value in start.items()},
        founders=tuple(one for one in notice.founders if one.name in ending.founders.split()),
        founding=fallback.foundings[ending.founders],
        phase=Phase.SERVING,
        versions=(*notice.versions[:-1], version),
        answering=answering.number,
        report=f"{notice.report}-serve-{notice.number + 1}",
        fallback=None,
    )


def _with_cut(notice: Notice, start: CutStart) -> Notice:
    """Return the notice of a later run of a training. It has format 2, so it counts only as an entry of the log."""
    if notice.labs is None or notice.in_training is None:
        raise ValueError("it is about no training of labs")
    cut = start.cut
    return replace(
        notice,
        version=2,
        number=start.number,
        host=start.host or notice.host,
        sealed=start.sealed or notice.sealed,
        settings=notice.settings | start.settings | cut.layout,
        founders=cut.founders,
        founding=cut.founding,
        club=start.club,
        charter=start.charter,
        fallback=None,
        labs=replace(notice.labs, seats=cut.seats),
    )


def with_first_version(notice: Notice) -> Notice:
    """Return a notice about a club's first version, with what its settings say of that."""
    settings = notice.settings
    if not notice.serves:
        steps = completed(settings)["train.steps"]
        first = Version(1, run=run_hash(notice), first_timeline=notice.first_timeline, steps=steps)
        return replace(notice, versions=(first,))
    id = CheckpointId(settings.get("checkpoint.resume_timeline", 0), settings.get("checkpoint.resume_commit", 0))
    manifest = settings.get("checkpoint.resume_manifest", "")
    first = Version(1, VersionState.FINISHED, steps=id.commit, checkpoint=id.folder, manifest=manifest)
    return replace(notice, versions=(first,), answering=1, report="-serve")


def _text(values: object) -> bytes:
    return SIGNED + json.dumps(values, sort_keys=True).encode()


def stored_notice(folder: Path, authority: bytes) -> Notice | None:
    """Return the notice of the run that a folder is prepared for, if any. Raises ConfigError for a damaged one.

    The club's log may have gone on since: see `current_notice`.
    """
    try:
        data = (folder / NOTICE).read_bytes()
    except FileNotFoundError:
        return None
    participant = folder / folder.name
    present = [(participant / "ca.pem").read_bytes()] if (participant / "ca.pem").exists() else []
    # A new host's first notice has yet to come, or this machine has hosted before that host.
    for signer in (authority, *present, *(one.encode() for one in Succession.load(participant).authorities)):
        with contextlib.suppress(ValueError):
            return Notice.parse(data, signer)
    raise ConfigError(
        f"{folder / NOTICE} is damaged or of a later version of Tessera. Every member has this file: copy theirs."
    )


def store_notice(folder: Path, signed: bytes) -> None:
    """Keep a signed notice in a site's folder. Raises OSError."""
    with atomic_write(folder / NOTICE) as file:
        file.write(signed)


def write_founders(folder: Path, notice: Notice) -> None:
    """Write the roster from which a founder's site starts. Raises ValueError, OSError."""
    Roster(notice.run_id, notice.founders, notice.founding, sealing_in(notice.sealed)).write(folder)
