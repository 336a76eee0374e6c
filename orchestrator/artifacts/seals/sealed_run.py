"""Decides whether a run is sealed, and has the trustees' extension act for one that is.

A *sealed* run encrypts its checkpoints, so that reading the store does not reveal the model. The keys are shared among
*trustees*, of whom a *threshold* must agree to open a checkpoint. A driver *plays* the trustees whose keys are on its
machine: it answers requests for them. Most functions here do nothing for a plain run, and otherwise call a hook.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, Protocol

from actors.run_events.base import RunEvent
from actors.run_events.resuming import SettingChanged, ThresholdLowered
from checkpoint.catalog import catalog
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.seal import OWNER, SEALED_FILE
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.artifacts.seals.doubts import own_public_key
from orchestrator.config.extension import kind_of_run
from orchestrator.config.invitation import invited_sealing
from orchestrator.config.run_config import RunConfig
from orchestrator.telemetry.records.genesis import Genesis
from sharding.extensions import Hook

TRUSTEES = "checkpoint.trustees"


class PlayedTrustee(Protocol):
    """A trustee whose key this machine keeps."""

    def answer_all(self) -> bool:
        """Answer the new requests; return False if the store fails."""


_WITH_KEYS: Hook[Callable[[RunConfig, Manifest | None], RunConfig]] = Hook("orchestrator", "owner_hooks", "with_keys")
_ANNOUNCE: Hook[Callable[[RunConfig, Genesis | None], None]] = Hook("orchestrator", "owner_hooks", "announce")
_PLAYED_TRUSTEES: Hook[Callable[..., AbstractContextManager[None]]] = Hook(
    "orchestrator", "owner_hooks", "played_trustees"
)
_OWN_TRUSTEES: Hook[Callable[..., Sequence[PlayedTrustee]]] = Hook("orchestrator", "owner_hooks", "own_trustees")
_SEALED_READERS: Hook[Callable[[CheckpointConfig], str]] = Hook("orchestrator", "owner_hooks", "sealed_readers")
_WITHOUT_DRIVER: Hook[Callable[[CheckpointConfig], list[str]]] = Hook("orchestrator", "owner_hooks", "without_driver")
_INVITATION_ENTRIES: Hook[Callable[[RunConfig, bytes], dict[str, Any]]] = Hook(
    "orchestrator", "owner_hooks", "invitation_entries"
)
_INVITATION_READERS: Hook[Callable[[RunConfig], list[str]]] = Hook("orchestrator", "owner_hooks", "invitation_readers")


def with_trustees(config: RunConfig, resumed: Manifest | None) -> RunConfig:
    """Return the config with the public keys of its trustees and its owner. Raises ValueError, OSError.

    The trustees are the first of these that exist:

    1. those that the config names,
    2. those of the resumed checkpoint,
    3. at a site with tickets, those of its invitation,
    4. the owner alone, in a kind of run that is sealed without being asked, because others can read its store.

    Otherwise the run is plain. If the config names no threshold, one that was chosen for the resumed checkpoint is
    kept, up to the number of trustees.
    """
    settings = config.checkpoint
    terms = resumed.seal if resumed is not None else None
    if terms is not None and not settings.is_sealed:
        settings = replace(settings, trustees=list(terms.trustees), threshold=terms.threshold)
    if not settings.is_sealed:
        settings = _sealed_by_default(config, resumed)
    if resumed is not None and not settings.threshold:
        kept = min(chosen_threshold(resumed), len(settings.trustees))
        if kept > settings.trustees_needed:
            settings = replace(settings, threshold=kept)
    if not settings.is_sealed:
        return replace(config, checkpoint=replace(settings, owner="", training="", resume_manifest=""))
    return _WITH_KEYS.require(TRUSTEES)(replace(config, checkpoint=settings), resumed)


def _sealed_by_default(config: RunConfig, resumed: Manifest | None) -> CheckpointConfig:
    """Return the settings of a run that names no trustees. One person's run stays plain: a lost key would lose it."""
    settings = config.checkpoint
    if not (config.site.trains and settings.url):
        return settings
    if not config.site.starts_all:  # all sites have to agree, so the invitation decides
        sealing = invited_sealing(config.site.folder)
        if sealing is None:
            return replace(settings, threshold=0)
        return replace(settings, trustees=list(sealing.trustees or [OWNER]), threshold=sealing.threshold)
    saved = saved_settings(resumed) if resumed is not None else None
    return replace(settings, trustees=[OWNER]) if kind_of_run(config).is_sealed_unasked(saved) else settings


def chosen_threshold(manifest: Manifest) -> int:
    """Return the threshold of a checkpoint if somebody has chosen it; 0 if it is the default, or there is none.

    The default is a majority of the trustees, so any other value was chosen.
    """
    terms = manifest.seal
    if terms is None:
        return 0
    is_written = saved_settings(manifest).get("checkpoint", {}).get("threshold")
    is_majority = terms.threshold == len(terms.trustees) // 2 + 1
    return terms.threshold if is_written or not is_majority else 0


def threshold_change(resumed: Manifest, settings: CheckpointConfig) -> RunEvent | None:
    """Return what a run with resolved settings reports if its threshold is not that of the checkpoint."""
    terms = resumed.seal
    needed = settings.trustees_needed
    if terms is None or needed == terms.threshold:
        return None
    count = len(settings.trustees)
    if needed < terms.threshold:
        return ThresholdLowered(terms.threshold, len(terms.trustees), needed, count)
    meaning = f"new checkpoints open with {needed} of {count} trustees"
    return SettingChanged("checkpoint.threshold", str(terms.threshold), str(needed), meaning)


def owner_of(config: RunConfig) -> str:
    """Return the public key of the run's owner; empty if there is none yet."""
    if not config.site.starts_all:
        sealing = invited_sealing(config.site.folder)
        return sealing.keys.get(OWNER, "") if sealing else ""
    return own_public_key()


def stores_of(settings: CheckpointConfig) -> list[str]:
    """Return the stores that a run writes or has resumed from."""
    return [url for url in dict.fromkeys((settings.url, settings.resume if settings.resumed else "")) if url]


def readers(settings: CheckpointConfig) -> str:
    """Return who can read the model of a run with resolved settings, for its start and its tickets."""
    if not settings.url and not (settings.is_sealed and settings.resumed):
        return "This run stores no checkpoints: each stage can be read only on the machines that hold it."
    if not settings.is_sealed:
        return (
            "Checkpoints are not sealed: whoever can read their folder can read the whole model. checkpoint.trustees "
            "seals them."
        )
    line = _SEALED_READERS.require(TRUSTEES)(settings)
    with contextlib.suppress(StoreError):  # the run says what is wrong with its store
        for url in stores_of(settings):
            if plain := plain_checkpoints(url):
                line += f" But {url} has checkpoints that anybody there can read, such as {plain[0]}: delete them."
    return line


def plain_checkpoints(url: str) -> list[str]:
    """Return the folders of a store's checkpoints that are not sealed, the newest first. Raises StoreError."""
    store = Store.open(url)
    folders = []
    for entry in catalog(store):
        if entry.manifest is None:  # of an unfinished one, only the writers' names tell
            is_plain = any(
                not SEALED_FILE.search(path) for path in store.files(entry.id.folder) if path.endswith(".distcp")
            )
        else:
            is_plain = entry.manifest.seal is None
        if is_plain:
            folders.append(entry.id.folder)
    return folders


def announce(config: RunConfig, genesis: Genesis | None) -> None:
    """Put the beginning of a sealed run where trustees look for it. Raises ConfigError."""
    if config.checkpoint.is_sealed:
        _ANNOUNCE.require(TRUSTEES)(config, genesis)


def played_trustees(config: RunConfig, *, is_chosen: bool) -> AbstractContextManager[None]:
    """Return what answers for the trustees of this machine. `is_chosen`: the user has named the checkpoint."""
    if not config.checkpoint.is_sealed:
        return contextlib.nullcontext()
    return _PLAYED_TRUSTEES.require(TRUSTEES)(config, is_chosen=is_chosen)


def own_trustees(config: RunConfig, *, is_chosen: bool) -> Sequence[PlayedTrustee]:
    """Return the trustees of `played_trustees`, for a caller that lets them answer itself."""
    return _OWN_TRUSTEES.require(TRUSTEES)(config, is_chosen=is_chosen) if config.checkpoint.is_sealed else []


def without_driver(settings: CheckpointConfig) -> list[str]:
    """Return what the user has to start when a run goes on without the driver that has played trustees."""
    return _WITHOUT_DRIVER.require(TRUSTEES)(settings) if settings.is_sealed else []


def invitation_entries(config: RunConfig, authority: bytes) -> dict[str, Any]:
    """Return what the roster of a sealed run has for sites, which lack the owner's keys."""
    return _INVITATION_ENTRIES.require(TRUSTEES)(config, authority) if config.checkpoint.is_sealed else {}


def invitation_readers(config: RunConfig) -> list[str]:
    """Return who can read the model of a run to which this machine has invited, and what it has to run for that."""
    return _INVITATION_READERS.require(TRUSTEES)(config) if config.checkpoint.is_sealed else []
