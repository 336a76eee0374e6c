"""How an extension takes part in loading a config: with its checks, its defaults and its paths.

The classes of all sections stay in the core, as plain data. A checkpoint stores every section, and parts of `serve`
are signed, so a copy of Tessera without an extension must still read them and compute the same hash.

Every command that reads a config imports each extension's `config_hooks.py`, so those have to be light.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any

from actors.run_events.settings import SettingNotApplied
from checkpoint.format.manifest import Manifest
from orchestrator.config.run_config import RunConfig
from orchestrator.config.settings import config_fields
from orchestrator.environment.output.shareable import shareable
from sharding.extensions import Hook


def if_given(config: RunConfig, reason: str, *keys: str) -> Iterator[SettingNotApplied]:
    """Yield a warning with this reason for each of these settings that differs from its default."""
    for key in keys:
        value = attrgetter(key)(config)
        if value != config_fields()[key].default:
            yield SettingNotApplied.of(key, shareable(value), reason)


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

    def own_settings(self, config: RunConfig) -> Collection[str]:
        """Return the settings that it uses or decides in this run, so that the core's warnings about them are wrong."""
        return ()

    def unused_settings(self, config: RunConfig) -> Iterable[SettingNotApplied]:
        """Return each given setting that has no effect by its own rules."""
        return ()

    def check_places(self, config: RunConfig) -> None:
        """Raise ConfigError if a run would write to a place that does not outlast it."""

    def check_added_sources(self, config: RunConfig, sources: Sequence[str]) -> None:
        """Raise ConfigError for a source that `tessera set` cannot add to the mix that all participants read."""

    def with_absolute_paths(self, config: RunConfig) -> RunConfig:
        """Return the config with its own paths completed by the working directory. Raises ValueError."""
        return config


CONFIG_EXTENSIONS: Hook[ConfigExtension] = Hook("orchestrator", "config_hooks", "EXTENSION")
