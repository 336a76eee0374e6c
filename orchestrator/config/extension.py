"""How an extension takes part in loading a config: with its checks, its defaults and its paths.

The classes of all sections stay in the core, as plain data. A checkpoint stores every section, and parts of `serve`
are signed, so a copy of Tessera without an extension must still read them and compute the same hash.

Every command that reads a config imports each extension's `config_hooks.py`, so those have to be light.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from checkpoint.format.manifest import Manifest
from orchestrator.config.run_config import RunConfig
from sharding.extensions import Hook


class ConfigExtension:
    """What an extension adds to the settings. Every config passes through it, so it decides whether to act."""

    def defaults(self, config: RunConfig) -> Mapping[str, object]:
        """Return the defaults that follow from the other settings, by key. What the user has named stays."""
        return {}

    def with_begun_model(self, config: RunConfig, given: dict[str, Any]) -> RunConfig:
        """Return a config whose pretrained model has come from a run, and so has got no defaults of a fine-tuning."""
        return config

    def keeps_run_open(self, manifest: Manifest, written: Collection[str]) -> bool:
        """Return whether a resume takes over what has opened a checkpoint's run to strangers, given the user's keys."""
        return False

    def check(self, config: RunConfig) -> None:
        """Raise ConfigError for settings that cannot work together. It may read neither files nor the network."""

    def check_places(self, config: RunConfig) -> None:
        """Raise ConfigError if a run would write to a place that does not outlast it."""

    def check_added_sources(self, config: RunConfig, sources: Sequence[str]) -> None:
        """Raise ConfigError for a source that `tessera set` cannot add to the mix that all participants read."""

    def with_absolute_paths(self, config: RunConfig) -> RunConfig:
        """Return the config with its own paths completed by the working directory. Raises ValueError."""
        return config


CONFIG_EXTENSIONS: Hook[ConfigExtension] = Hook("orchestrator", "config_hooks", "EXTENSION")
