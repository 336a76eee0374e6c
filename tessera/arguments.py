"""The arguments that the API's functions share, and how a config among them becomes plain values."""

from __future__ import annotations

import dataclasses
import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from tessera.callbacks import Callback, Step
from tessera.errors import ConfigError

if TYPE_CHECKING:
    from orchestrator.config.run_config import RunConfig

type Place = "str | os.PathLike[str]"
type Config = "Place | Mapping[str, Any] | RunConfig | None"
"""The path of a YAML file, or settings: `{"train": {"steps": 20}}` or `{"train.steps": 20}`. None: the defaults."""
type Overrides = Mapping[str, Any] | Sequence[str]
"""Settings that replace those of the config: a mapping, or `["train.steps=20"]` as on the command line."""
type Callbacks = Iterable[Callback | Callable[[Step], object]] | Callback | Callable[[Step], object]
"""A function is called with each step."""


def settings_of(config: Config, overrides: Overrides) -> dict[str, Any]:
    """Return the path of the file, if any, and layers of settings, as plain values."""
    if dataclasses.is_dataclass(config) and not isinstance(config, type):
        config = dataclasses.asdict(config)
    path = os.fspath(config) if isinstance(config, str | os.PathLike) else None
    if not (config is None or path is not None or isinstance(config, Mapping)):
        raise ConfigError(f"A config is the path of a file or a mapping of settings, but not {config!r}.")
    texts = [overrides] if isinstance(overrides, str) else [] if isinstance(overrides, Mapping) else list(overrides)
    if wrong := [text for text in texts if not isinstance(text, str)]:
        raise ConfigError(f"Overrides are a mapping, or texts such as 'train.steps=20', but not {wrong[0]!r}.")
    layers = []
    if isinstance(config, Mapping):
        layers.append(_layer(config, overrides if isinstance(overrides, Mapping) else texts))
    if isinstance(overrides, Mapping):
        layers.append(_layer(overrides))
    _check_keys("", layers)
    return {"path": path, "layers": json.loads(json.dumps(layers, default=_plain)), "arguments": texts}


def _check_keys(place: str, value: object) -> None:
    """Raise ConfigError for a key that JSON would turn into a text, so that a method would not find it."""
    if isinstance(value, list | tuple):
        for inner in value:
            _check_keys(place, inner)
    elif isinstance(value, Mapping):
        for key, inner in value.items():
            if not isinstance(key, str):
                raise ConfigError(f"{place or 'The config'} has the key {key!r}, but keys must be texts.")
            _check_keys(f"{place}.{key}" if place else key, inner)


def _layer(settings: Mapping[str, Any], overrides: Overrides = ()) -> Any:
    """Return the settings. Those of omegaconf keep `???` and their references, which the overrides may concern."""
    omegaconf = sys.modules.get("omegaconf")
    if omegaconf is None or not isinstance(settings, omegaconf.DictConfig):
        return settings
    from orchestrator.config.dict_configs import plain_settings

    return plain_settings(settings, overrides)


def _plain(value: object) -> object:
    """Return what JSON has for a path, a mapping, or a number or an array of NumPy or torch."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, Mapping):
        return dict(value)
    if callable(as_list := getattr(value, "tolist", None)):
        return as_list()
    if isinstance(value, Sequence | Iterator) and not isinstance(value, bytes):
        return list(value)
    raise ConfigError(f"{value!r} cannot be the value of a setting. Use numbers, texts, paths, lists and mappings.")
