"""The arguments that the API's functions share, and how a config among them becomes plain values.

Most calls send their settings to a child process as JSON. So paths, dataclasses, NumPy values and omegaconf objects are
converted here, and what JSON cannot carry is refused.
"""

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
    """Return a config and its overrides as JSON values. Raises ConfigError.

    `path` is the YAML file, if any. `layers` are mappings of settings, of which a later one overrides an earlier one.
    `arguments` are overrides as on the command line, such as `train.steps=20`.
    """
    if dataclasses.is_dataclass(config) and not isinstance(config, type):
        config = dataclasses.asdict(config)
    path = os.fspath(config) if isinstance(config, str | os.PathLike) else None
    if not (config is None or path is not None or isinstance(config, Mapping)):
        raise ConfigError(f"A config is the path of a file or a mapping of settings, but not {config!r}.")
    if isinstance(overrides, str):
        texts = [overrides]
    elif isinstance(overrides, Mapping):
        texts = []
    else:
        texts = list(overrides)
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
    """Raise ConfigError for a key that is no string. JSON would make it one, and custom code would not find it."""
    if isinstance(value, list | tuple):
        for inner in value:
            _check_keys(place, inner)
    elif isinstance(value, Mapping):
        for key, inner in value.items():
            if not isinstance(key, str):
                raise ConfigError(f"{place or 'The config'} has the key {key!r}, but keys must be texts.")
            _check_keys(f"{place}.{key}" if place else key, inner)


def _layer(settings: Mapping[str, Any], overrides: Overrides = ()) -> Any:
    """Convert omegaconf's settings to plain ones, and return any others unchanged.

    Missing values (`???`) and references are kept, since the overrides may concern them.
    """
    omegaconf = sys.modules.get("omegaconf")
    if omegaconf is None or not isinstance(settings, omegaconf.DictConfig):
        return settings
    from orchestrator.config.dict_configs import plain_settings

    return plain_settings(settings, overrides)


def _plain(value: object) -> object:
    """Convert a path, a mapping, a sequence, or a number or an array of NumPy or torch, for `json.dumps`."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, Mapping):
        return dict(value)
    if callable(as_list := getattr(value, "tolist", None)):
        return as_list()
    if isinstance(value, Sequence | Iterator) and not isinstance(value, bytes):
        return list(value)
    raise ConfigError(f"{value!r} cannot be the value of a setting. Use numbers, texts, paths, lists and mappings.")
