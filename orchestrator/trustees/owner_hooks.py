"""The owner's side of a sealed run: resolves its trustees, signs for it, and plays the trustees of this machine.

The core calls these functions only for a run that is sealed.
"""

from __future__ import annotations

import contextlib
import logging
import shlex
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from checkpoint.config import CheckpointConfig
from checkpoint.format.manifest import Manifest
from checkpoint.format.seal import OWNER, key_name
from checkpoint.load import load_manifest
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.storage.store import Store
from checkpoint.storage.urls import local_path
from orchestrator.artifacts.seals.sealed_run import readers, stores_of
from orchestrator.config.invitation import Sealing, invited_sealing
from orchestrator.config.loading import config_hash
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.shareable import shareable
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.trustees.key_folder import KeyFolder, local_keys, own_public_key, played_key, played_keys
from orchestrator.trustees.rules import Policy
from orchestrator.trustees.service import Trustee, answering
from orchestrator.trustees.stored_runs import StoredRuns, endorsement_text, post_genesis

log = logging.getLogger("tessera.trustee")


def with_keys(config: RunConfig, resumed: Manifest | None) -> RunConfig:
    """Return a sealed run's config with the public keys of its trustees and its owner. Raises ValueError, OSError."""
    settings = config.checkpoint
    terms = resumed.seal if resumed is not None else None
    keys = _own_keys(settings) if config.site.starts_all else _invited(config).keys
    if unknown := [name for name in settings.trustees if "." not in name and name not in keys]:
        raise ConfigError(f"checkpoint.trustees: the invitation was made without {unknown[0]}. Invite again.")
    trustees = [keys.get(entry, entry) for entry in settings.trustees]
    if len(set(map(PublicKey.parse, trustees))) < len(trustees):
        raise ConfigError("checkpoint.trustees has one key twice.")
    training = terms.training if terms else config.run_id
    named = resumed.digest if resumed is not None else ""
    sealed = replace(settings, trustees=trustees, owner=keys[OWNER], training=training, resume_manifest=named)
    return replace(config, checkpoint=replace(sealed, evaluated_every=0))  # its stages are asked instead


def _own_keys(settings: CheckpointConfig) -> dict[str, str]:
    """Return name -> public key, of the owner and of the trustees that this machine plays."""
    folders = {OWNER: owner_key(settings)}
    folders |= {name: played_key(name) for name in settings.trustees if "." not in name}
    return {name: str(folder.key.public) for name, folder in folders.items()}


def owner_key(settings: CheckpointConfig) -> KeyFolder:
    """Return the user's key that owns a run. A restored one has another name if the machine had its own already."""
    restored = (one for one in local_keys() if str(one.key.public) == settings.owner)
    return next(restored, None) or KeyFolder.load_or_create(OWNER)


def invitation_entries(config: RunConfig, authority: bytes) -> dict[str, Any]:
    """Return what the roster of a sealed run has for sites, which lack the owner's keys."""
    endorsement = owner_key(config.checkpoint).key.sign(endorsement_text(config.run_id, authority.decode()))
    return {"sealed": {"keys": _own_keys(config.checkpoint), "endorsement": endorsement.hex()}}


def _invited(config: RunConfig) -> Sealing:
    sealing = invited_sealing(config.site.folder)
    if sealing is None or OWNER not in sealing.keys:
        raise ConfigError(
            f"This run is sealed, but {config.site.folder} was made without checkpoint.trustees. Its owner has to "
            "invite again with that setting."
        )
    return sealing


def announce(config: RunConfig, genesis: Genesis | None) -> None:
    """Put the beginning of a sealed run where trustees look for it. Raises ConfigError."""
    if genesis is None or not genesis.is_known:
        return
    if config.site.starts_all:
        endorsement = owner_key(config.checkpoint).key.sign(endorsement_text(genesis.run_id, genesis.authority))
    else:
        endorsement = bytes.fromhex(_invited(config).endorsement)
    for url in stores_of(config.checkpoint):
        try:
            store = Store.open(url)
            resumed = config.checkpoint.resumed
            is_own = url == config.checkpoint.url or config.checkpoint.keepers
            if is_own or (resumed is not None and load_manifest(store, resumed).seal):
                post_genesis(store, genesis, endorsement)
        except ValueError as error:
            raise ConfigError(f"The trustees are asked through files in {url}, but {error}") from None


@contextlib.contextmanager
def played_trustees(config: RunConfig, *, is_chosen: bool) -> Iterator[None]:
    """Answer for the trustees whose keys this machine keeps, and only to this run, if it is the user's own.

    The settings of another owner's run are not this user's consent: they may name other trustees, or a larger share.

    is_chosen: the user has named the checkpoint to resume from.
    """
    trustees = own_trustees(config, is_chosen=is_chosen)
    with answering(trustees) if trustees else contextlib.nullcontext():
        yield


def own_trustees(config: RunConfig, *, is_chosen: bool) -> list[Trustee]:
    """Return the trustees of `played_trustees`, for a caller that lets them answer itself."""
    settings = config.checkpoint
    if not config.site.chooses_start or not _is_own(settings):
        return []
    policy = Policy(frozenset({PublicKey.parse(settings.owner)}), 1.0, True, is_chosen, config_hash(config))
    stores = [StoredRuns(Store.open(url)) for url in stores_of(settings)]
    return [Trustee(folder, runs, policy, log.info) for folder in played_keys() for runs in stores]


def invitation_readers(config: RunConfig) -> list[str]:
    """Return who can read the model of a run to which this machine has invited, and what it has to run for that."""
    settings = config.checkpoint
    keys = _own_keys(settings)
    settings = replace(settings, trustees=[keys.get(one, one) for one in settings.trustees], owner=keys[OWNER])
    if not settings.url:  # each site may name it
        return [sealed_readers(settings)]
    commands = without_driver(settings)[1:]
    needed = ["Unless this machine is a site of the run, a resume or rollback needs this here:"] * bool(commands)
    return [readers(settings), *needed, *commands]


def without_driver(settings: CheckpointConfig) -> list[str]:
    """Return what the user has to start when a run goes on without the driver that has played trustees."""
    here = _played(settings) if settings.url else []
    if not here:
        return []
    owner = "" if [str(one.key.public) for one in here] == [settings.owner] else f" --owner {settings.owner}"
    commands = [f"  tessera trustee run {one.key.name} {shlex.join(stores_of(settings))}{owner}" for one in here]
    return ["The trustees of this machine end with this command. A rollback needs them:", *commands]


def _played(settings: CheckpointConfig) -> list[KeyFolder]:
    return [one for one in played_keys() if str(one.key.public) in settings.trustees] if _is_own(settings) else []


def _is_own(settings: CheckpointConfig) -> bool:
    return settings.owner == own_public_key()


def sealed_readers(settings: CheckpointConfig) -> str:
    """Return which trustees can read the model, and what those on other machines have to run."""
    here = _played(settings)
    needed = settings.trustees_needed
    names = ", ".join(map(key_name, settings.trustees))
    if len(here) == len(settings.trustees) == 1:
        return (
            f"Checkpoints are sealed, and you are their only trustee: only the key in {here[0].path} opens the model, "
            "so keep a copy of it. checkpoint.trustees names others."
        )
    who = f"{needed} of the trustees {names} together"
    if needed == 1:
        who = f"the trustee {names}" if len(settings.trustees) == 1 else f"the trustees {names}, each alone,"
    line = f"Checkpoints are sealed: only {who} can read the model."
    if here:
        line += f" This machine has the keys of {len(here)}, in {here[0].path.parent}."
    if len(here) < needed and stores_of(settings):
        played = {str(one.key.public) for one in here}
        other = key_name(next(one for one in settings.trustees if one not in played))
        places = shlex.join(shareable(url) if "://" in url else url for url in stores_of(settings))
        command = f"tessera trustee run {other} {places} --owner {settings.owner}"
        line += f" For a resume or rollback, {other} runs `{command}`, and any other trustee the same with her name."
        if local_path(settings.url or settings.resume) is not None:
            line += " Trustees on other machines cannot see this folder: `tessera trustee ask` writes them a file."
    if 1 < 2 * needed <= len(settings.trustees):
        line += " With at most half of them needed, two groups of trustees do not know what the other has given."
    return line
