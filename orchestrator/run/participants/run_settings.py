"""The settings that all participants of a run share, as a ticket carries them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import yaml

from orchestrator.config.added_settings import without_added_defaults
from orchestrator.config.loading import SHARED_CHECKPOINT_SETTINGS, SHARED_SECTIONS, as_dict
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import NAMED_SOURCES, NO_CORPUS, STANDARD_LIBRARY, is_hub_name

DECIDED_SECTIONS = (*(section for section in SHARED_SECTIONS if section != "data"), "consensus")
"""Sections that belong to the run as a whole."""
LOCAL = ("data.cache", "data.fingerprint", "data.tokenizer_hash")
NAMED = (*NAMED_SOURCES, "bytes", "bpe", "")
"""Values that are no place on a machine."""
DECIDED = ("mesh.profile", *(f"checkpoint.{name}" for name in SHARED_CHECKPOINT_SETTINGS))


def flat(nested: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (key, value) of each setting in nested sections."""
    for name, value in nested.items():
        if isinstance(value, Mapping):
            yield from flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def is_decided(key: str) -> bool:
    """Whether the run as a whole decides a setting, so that nobody who joins can change it."""
    return key.partition(".")[0] in DECIDED_SECTIONS or key in DECIDED


def shared_settings(config_text: str) -> dict[str, Any]:
    """Return what a participant needs to know of a run's config, which is YAML.

    Defaults are left out, except for those that depend on other settings: the model's sizes and the codec's name.
    """
    defaults = dict(flat(as_dict(RunConfig())))
    given = dict(flat(without_added_defaults(yaml.safe_load(config_text))))
    found = {
        key: value
        for key, value in given.items()
        if may_share(key, value) and (key.startswith(("model.", "codec.name")) or value != defaults.get(key))
    }
    if not may_share("data.source", given.get("data.source", STANDARD_LIBRARY)):  # a folder of the owner's machine
        found["data.source"] = NO_CORPUS
    return found


def may_share(key: str, value: Any) -> bool:
    """Whether a ticket may have this setting: what the run decides, and places that are not on a single machine."""
    if key in ("data.source", "data.tokenizer", "mesh.rendezvous"):
        return value in NAMED or _is_remote(str(value)) or (key == "data.tokenizer" and is_hub_name(str(value)))
    return is_decided(key) or (key.startswith("data.") and key not in LOCAL)


def _is_remote(url: str) -> bool:
    scheme, separator, _ = url.partition("://")
    return bool(separator) and scheme.isalnum() and scheme not in ("file", "local")


def check_free(keys: Iterable[str]) -> None:
    """Raise ConfigError for a setting that somebody who joins cannot choose."""
    for key in keys:
        if is_decided(key):
            raise ConfigError(f"{key} is decided by the run. Leave it out.")
