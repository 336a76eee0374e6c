"""Invitations to a run across several sites: a folder of keys and certificates for each participant, and a roster."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from actors.interface.listen_address import ListenAddress
from actors.interface.spec import ParticipantSpec
from actors.membership.view import Member
from actors.migrations.levels import LAST_LEVEL
from actors.participant.storage.stable_storage import has_begun
from actors.participant.storage.state_dir import DOOR
from actors.transport.connections.address import check_reachable, join_address, split_address
from actors.transport.security.identity import Identity, Owner, authority_id, is_signed
from actors.transport.security.succession import Succession
from actors.transport.security.vouchers import Delegate
from checkpoint.format.names import PARTICIPANT_NAME
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.user_folders import checked_name
from orchestrator.artifacts.trustee.sealed_run import invitation_entries, sealed_for_sites
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.started_model import ROSTER, roster_entries
from orchestrator.data.config import NO_CORPUS
from orchestrator.migrations.former_invitations import DEFAULTS_VERSION
from orchestrator.run.participants.addresses import configured_address, invited_address
from orchestrator.run.participants.founding import founding_signature, voters_of
from orchestrator.run.participants.site_shares import held_before, invited_groups, keep_old_stages
from orchestrator.run.participants.specs import initial_participants, initial_specs, participant_spec
from orchestrator.telemetry.ledger.genesis import founding_text
from sharding.config import ModelConfig
from sharding.plan.layer_shares import LayerShares


@dataclass(frozen=True)
class RunData:
    """What the site that invites knows of the run's data, for sites that have another corpus or none."""

    fingerprint: str
    """`data.fingerprint`."""
    vocab_size: int
    """The vocabulary size of the model."""
    tokenizer_hash: str
    """`data.tokenizer_hash`."""


def invited_addresses(config: RunConfig, addresses: list[str]) -> list[str]:
    """Return the addresses of `--address`. Raises ConfigError unless each participant has a usable one."""
    specs = initial_specs(config)
    if len(addresses) != len(specs):
        holders = sum(spec.spare for spec in specs)
        order = f" The last {holders} are the holders, stage by stage." if holders else ""
        raise ConfigError(
            f"The run has {len(specs)} participants, but --address was given {len(addresses)} times.{order}"
        )
    try:
        return _checked(addresses)
    except ValueError as error:
        raise ConfigError(f"--address: {error}.") from None


def write_invitation(config: RunConfig, folder: Path, addresses: list[str], sites: Sequence[str] = ()) -> list[Member]:
    """Create keys, certificates and the roster for participants to which others connect at `addresses`.

    `sites` names the site of each; by default, those of one host are one. For a resume, keys that the folder has
    already get the stages that they know, as far as possible.

    Raises ConfigError unless there is one usable and distinct `host:port` for each participant, and if the folder holds
    the invitation to another run.
    """
    specs = initial_specs(config)
    addresses = invited_addresses(config, addresses)
    path = folder / ROSTER
    if path.exists() and _read_roster(path)[0] != config.run_id:
        raise ConfigError(f"{folder} holds the invitation to another run. Use --out to name another folder.")
    groups = invited_groups(config, addresses, sites)
    owner = Owner.load_or_create(folder / "owner")
    identities = [Identity.load_or_create(folder / spec.name) for spec in specs]
    stages = [spec.stage.index for spec in specs]
    with contextlib.suppress(ConfigError):  # the run says what is wrong with its store
        keys = [(identity.peer_id, group) for identity, group in zip(identities, groups, strict=True)]
        model = LayerShares.of(config.model, config.layout)
        before = held_before(config)
        computing = sum(not spec.spare for spec in specs)
        for role in (slice(computing), slice(computing, None)):  # a holder's machine may have no GPU
            stages[role] = keep_old_stages(model, before, dict(keys[role]), stages[role])
    members = []
    for spec, identity, group, stage, address in zip(specs, identities, groups, stages, addresses, strict=True):
        identity.install(owner.issue(identity.public_key, spec.name, config.run_id, holder=group), owner.ca_pem)
        members.append(Member(identity.peer_id, spec.name, stage, address))
        if config.layout.reserved_stages and not (door := identity.folder / DOOR).exists():
            Delegate.create(owner, f"{DOOR}{len(members)}", config.run_id, door, separate=True)
    data = RunData(config.data.fingerprint, config.model.vocab_size, config.data.tokenizer_hash)
    signature = founding_signature(config.run_id, owner, members)
    config = sealed_for_sites(config, folder)
    if sealed := invitation_entries(config, owner.ca_pem):  # for sites whose configs name no trustees
        sealed["sealed"] |= {"trustees": config.checkpoint.trustees, "threshold": config.checkpoint.threshold}
    sizes = {name: getattr(config.train, name) for name in ("seq_len", "steps", "pairs", "held_out_pairs")}
    sizes |= {"teaches": config.train.teaches, "similar_questions": config.train.similar_questions}
    sizes["earlier_holdout"] = config.data.earlier_holdout
    entries = {**sealed, "sizes": sizes, "level": LAST_LEVEL}
    if config.model.separator_id >= 0:
        entries["separator_id"] = config.model.separator_id
    write_roster(folder, config.run_id, data, members, signature, config.model, entries)
    return members


def write_roster(
    folder: Path,
    run_id: str,
    data: RunData,
    members: Sequence[Member],
    signature: str = "",
    model: ModelConfig | None = None,
    sealed: Mapping[str, Any] | None = None,
) -> None:
    """Write the file that tells a site about the run's data and its participants.

    signature: the owner's, if the run begins with these participants.
    model: of the run, for sites that do not have a pretrained one.
    sealed: `invitation_entries`.
    """
    roster = {
        "run_id": run_id,
        "data": dataclasses.asdict(data),
        "members": [dataclasses.asdict(member) for member in members],
        "signature": signature,
        DEFAULTS_VERSION: 2,
        **(roster_entries(model) if model is not None else {}),
        **(sealed or {}),
    }
    with atomic_write(folder / ROSTER, 0o644) as file:
        file.write(json.dumps(roster, indent=2).encode() + b"\n")


def read_invitation(config: RunConfig) -> tuple[str, list[Member]]:
    """Return the run id and the members that a site knows before it starts. Raises ConfigError.

    A site without a roster knows only its own participants, which have no stage yet, and the addresses of some others.
    """
    site = config.site
    if not site.has_roster:
        own = [Member("", name, -1, "") for name in site.names]
        return config.run_id, [*own, *(Member("", address, 0, address) for address in site.contacts)]
    path = site.folder / ROSTER
    run_id, members = _read_roster(path, has_addresses=site.is_invited)
    if config.run_id not in ("", run_id):
        raise ConfigError(
            f"run_id={config.run_id}, but {config.site.folder} is the invitation to run {run_id}. Leave run_id "
            "out, or name another folder with mesh.invitation_dir."
        )
    if site.chooses_start:
        _check_layout(config, members, path)
    unknown = set(config.mesh.participants) - {member.name for member in members}
    if unknown:
        raise ConfigError(f"mesh.participants: {', '.join(sorted(unknown))} not found in {path}.")
    addresses_here(config, members)  # reports a setting that does not fit the invitation before anything is started
    return run_id, members


def read_invited_data(config: RunConfig) -> RunData | None:
    """Return what the config's invitation says about the run's data. Raises ConfigError.

    The first rosters, which had no signature either, say nothing about it. A ticket puts it into the settings.
    """
    if config.site.starts_all:
        return None
    if not config.site.is_invited:
        return RunData(config.data.fingerprint, config.model.vocab_size, config.data.tokenizer_hash)
    path = config.site.folder / ROSTER
    try:
        roster = json.loads(path.read_text())
        if set(roster) == {"run_id", "members"} and config.data.source != NO_CORPUS:
            return None
        data = RunData(**roster["data"])
        if [type(value) for value in vars(data).values()] != [str, int, str]:
            raise ValueError(f"{data} does not describe a corpus")
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise _unreadable(path, error) from None
    return data


def read_invited_separator(config: RunConfig) -> int | None:
    """Return the invitation's `model.separator_id`. Raises ConfigError."""
    if not config.site.is_invited:
        return None
    path = config.site.folder / ROSTER
    try:
        separator = json.loads(path.read_text()).get("separator_id")
    except (OSError, ValueError, AttributeError, RecursionError) as error:
        raise _unreadable(path, error) from None
    return separator if type(separator) is int and separator >= 0 else None


def read_founding(config: RunConfig, members: Sequence[Member]) -> tuple[bytes, str]:
    """Return the owner's certificate, and its signature of the first participants; both empty if they are not there."""
    folder = config.site.folder
    try:
        roster = json.loads((folder / ROSTER).read_text()) if config.site.has_roster else {}
        signature = str(roster.get("signature", ""))
        places = [folder / name / "ca.pem" for name in ("owner", *(member.name for member in members))]
        known = [place.read_bytes() for place in places if place.exists()]
        # A club's host may have changed, before this run or during it.
        known += (one.encode() for member in members for one in Succession.load(folder / member.name).authorities)
        text = founding_text(config.run_id, voters_of(members))
        signers = (one for one in known if is_signed(authority_id(one), text, bytes.fromhex(signature)))
        return next(signers, known[0]), signature
    except (OSError, ValueError, AttributeError, IndexError):
        return b"", ""


def _unreadable(path: Path, error: Exception) -> ConfigError:
    return ConfigError(f"mesh.invitation_dir: {path} cannot be read as a roster of `tessera invite`: {error}")


def first_participants(config: RunConfig) -> list[str]:
    """Return the names of the participants that the run begins with, on all sites; none if that is not known here."""
    if config.site.starts_all:
        return [name for name, _, _ in initial_participants(config)]
    if config.site.founds:
        with contextlib.suppress(ConfigError):
            return [member.name for member in read_invitation(config)[1]]
    return []


def _read_roster(path: Path, *, has_addresses: bool = True) -> tuple[str, list[Member]]:
    try:
        roster = json.loads(path.read_text())
        members = [_read_member(entry) for entry in roster["members"]]
        run_id = checked_name(roster["run_id"], "The run id")
        names = [checked_name(member.name, "The participant's name", is_person=True) for member in members]
        if len(set(names)) < len(names):
            raise ValueError("two participants have the same name")
        if has_addresses:
            _checked([member.address for member in members])
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise _unreadable(path, error) from None
    return run_id, members


def _checked(addresses: Sequence[str]) -> list[str]:
    """Return the addresses in their usual form. Raises ValueError for one that is malformed, useless or repeated."""
    places = [split_address(address) for address in addresses]
    check_reachable(host for host, _ in places)
    usual = [join_address(*place) for place in places]
    repeated = [address for address, count in Counter(usual).items() if count > 1]
    if repeated:
        raise ValueError(f"{repeated[0]} is given to more than one participant")
    return usual


def _read_member(entry: dict[str, Any]) -> Member:
    member = Member(**entry)
    texts = member.peer_id, member.name, member.address
    if any(type(text) is not str for text in texts) or type(member.stage) is not int:
        raise ValueError(f"{entry} does not describe a participant")
    if not PARTICIPANT_NAME.fullmatch(member.name):
        raise ValueError(f"{member.name!r} cannot be part of the name of a checkpoint file")
    return member


def _check_layout(config: RunConfig, members: Sequence[Member], path: Path) -> None:
    """Check that the invitation has the participants of this config. Raises ConfigError."""
    layout = config.layout
    invited = Counter(member.stage for member in members)
    if invited != {stage: layout.replicas + layout.holders_of(stage) for stage in range(layout.stages)}:
        holders = f", layout.holders={layout.holders}" if layout.reserved_stages else ""
        raise ConfigError(
            f"mesh.invitation_dir: {path} was made for another layout ({len(members)} participants in {len(invited)} "
            f"stages) than layout.stages={layout.stages}{holders} and layout.replicas={layout.replicas}. Use the "
            "config with which it was made, or invite again."
        )


def check_site_keeps_model(config: RunConfig) -> None:
    """Raise ConfigError for an invited site without a store, unless earlier sites of the roster can save its stages.

    A site of a run that is under way may always come back.
    """
    if config.checkpoint.url or not (config.site.is_invited and config.site.chooses_start and config.site.trains):
        return
    members = read_invitation(config)[1]
    here = set(config.site.names or (member.name for member in members))
    first_of_stage = {member.stage: member.name for member in reversed(members)}
    if here.intersection(first_of_stage.values()) and not any(has_begun(config.site.folder / name, 0) for name in here):
        raise ConfigError(
            "This run would not keep its model: set checkpoint.url to a bucket or a folder that all sites share."
        )


def addresses_here(config: RunConfig, members: Sequence[Member]) -> dict[str, ListenAddress]:
    """Return where each participant of this site listens. Raises ConfigError."""
    names = config.site.names
    if not config.site.is_invited:
        return dict.fromkeys(names, configured_address(config.mesh))
    here = [member for member in members if not names or member.name in names]
    return {member.name: invited_address(config.mesh, member, members, alone=len(here) == 1) for member in here}


def invited_specs(config: RunConfig, members: list[Member]) -> list[ParticipantSpec]:
    """Return the specs of the invited participants that run at this site. Raises ConfigError."""
    addresses = addresses_here(config, members)
    replicas: Counter[int] = Counter()
    specs = []
    places = []
    for member in members:
        places.append((member.name, member.stage, replicas[member.stage]))
        if member.name in addresses:
            folder = str(config.site.folder / member.name)
            address = addresses[member.name]
            stage = member.stage if member.stage >= 0 else None
            specs.append(participant_spec(config, member.name, stage, replicas[member.stage], folder, address))
        replicas[member.stage] += 1
    founders = tuple((member.peer_id, member.stage) for member in members) if config.site.founds else ()
    return [dataclasses.replace(spec, founders=founders, places=tuple(places)) for spec in specs]
