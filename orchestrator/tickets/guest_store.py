"""How a guest gets at a sealed store: the ticket names it, and the guest uses it if it finds the run there."""

from __future__ import annotations

import dataclasses
import os
import shlex
from collections.abc import Callable, Mapping
from typing import Any

from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import StoreError
from checkpoint.storage.rights import probe_rights
from checkpoint.storage.s3 import SCHEMES, S3Service
from checkpoint.storage.store import Store
from checkpoint.storage.urls import local_path
from orchestrator.artifacts.seals.doubts import sealed_runs
from orchestrator.artifacts.seals.sealed_run import plain_checkpoints
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.shareable import shareable

URL = "checkpoint.url"
RESUME = "checkpoint.resume"
RULES = ("keep_last", "keep_every_n", "keep_hours", "trustee_timeout_s")
"""A guest that may delete follows the owner's rules."""
STORE_SETTINGS = (URL, RESUME, *(f"checkpoint.{name}" for name in RULES))


def store_settings(settings: CheckpointConfig, say: Callable[[str], object]) -> dict[str, Any]:
    """Return what a ticket has of the run's store: nothing unless all that is in it is sealed. Never credentials."""
    if not settings.is_sealed or not settings.url:
        return {}
    changed = {
        name: getattr(settings, name) for name in RULES if getattr(settings, name) != getattr(CheckpointConfig, name)
    }
    found = {f"checkpoint.{name}": value for name, value in changed.items()}
    try:
        why = "it has checkpoints that are not sealed" if plain_checkpoints(settings.url) else ""
    except StoreError as error:
        why = str(error).rstrip(".")
    if why or settings.is_own_folder:
        why = why or "it is a folder of this machine. For a run that outlives its founders, set checkpoint.url"
        say(f"The ticket does not name the store, so its guest writes no checkpoints: {why}.")
        return found
    url = shared_url(settings.url)
    say(rights_advice(url))
    return found | {URL: url} | ({RESUME: url} if settings.resume == settings.url else {})


def rights_advice(url: str) -> str:
    """Return what the owner should know when a ticket leads to this store."""
    advice = f"Its guest writes sealed checkpoints to {url} if it can. Let it read and add files there, but not delete."
    return f"{advice} Try its key with `tessera checkpoints {shlex.quote(url)} --rights`." if "://" in url else advice


def names_s3(settings: Mapping[str, Any]) -> bool:
    """Whether the settings of a ticket have an S3 URL, for checkpoints, data or the rendezvous."""
    return any(scheme in str(value) for value in settings.values() for scheme in SCHEMES)


def shared_service(settings: Mapping[str, Any]) -> S3Service:
    """Return what a guest needs to find the S3 URLs among these settings."""
    return S3Service.configured().shareable() if names_s3(settings) else S3Service()


def shared_url(url: str) -> str:
    """Return a store's URL as guests get it, without credentials."""
    return str(local_path(url) or shareable(url))


def with_store_if_there(
    config: RunConfig, ticket: Mapping[str, Any], name: str, say: Callable[[str], object]
) -> RunConfig:
    """Return a guest's config with the sealed store of its ticket, or with none if this machine cannot use it.

    Nothing is written to a place that lacks the run's signed beginning: a ticket cannot aim at other files.
    """
    settings = config.checkpoint
    given = config.checkpoint.url
    url = given or str(ticket.get(URL, ""))
    if not settings.is_sealed or not url:
        return config
    try:
        if not given and ("::" in url or not (os.path.isabs(url) or "://" in url)):
            raise StoreError("it is neither a folder nor a URL.")
        store = Store.open(url)
        if not sealed_runs(store).has_run(config.run_id, settings.owner):
            raise StoreError("the run's files are not there.")
        rights = probe_rights(store, name)
    except StoreError as error:
        if given:  # the run's start says what is wrong with the user's own choice
            return config
        say(f"This machine writes no checkpoints, as it cannot use {url}: {error}")
        return config
    say(f"This machine writes sealed checkpoints of its stage to {shareable(url) if '://' in url else url}.")
    if rights.risk and not store.is_local:
        say(rights.risk)
    resume = url if RESUME in ticket else settings.resume
    return dataclasses.replace(config, checkpoint=dataclasses.replace(settings, url=url, resume=resume))
