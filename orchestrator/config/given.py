"""Reads one source of settings, such as a config file or a `key=value` argument, into a flat mapping by key.

This is the first step of `loading.load`, and its results are called the *given* settings. Unknown keys are refused
here, and lists and mappings are parsed. Single values stay text until `validation.py` gives them their types. A
*reference* such as `${train.steps}` stays as it is until `resolution.py` replaces it.

    train: {steps: 20}       ->  {"train.steps": "20"}
    faults=[a, b]            ->  {"faults": ["a", "b"]}
    data.mix.0.weight=5      ->  {"data.mix": EntryChanges(...)}, which `sources.py` applies to the list

The `from_...` functions are the entry points. They all reach `_flat`, which walks the sections, and `_value`, which
gives a value the shape of its setting. Two subclasses of `str` mark where a text came from: `Verbatim`, below, and
`Unquoted`, a text that YAML had without quotes and that may therefore stand for a number.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
from collections.abc import Container, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from checkpoint.storage.written_paths import file_url_path
from orchestrator.config.dict_configs import plain_settings
from orchestrator.config.entry_changes import EntryChange, EntryChanges, check_index, split_entry_key
from orchestrator.config.option_values import read_options
from orchestrator.config.references import check_references
from orchestrator.config.run_config import ConfigError
from orchestrator.config.settings import Setting, config_fields, sections, user_settings
from orchestrator.config.suggestions import quoted, unknown_setting
from orchestrator.config.yaml_text import MAX_BYTES, Unquoted, check_slips, parse_yaml, read_config_file
from orchestrator.migrations.setting_names import NEW_NAMES, ONCE_DOCUMENTED, RETIRED
from orchestrator.migrations.stored_settings import is_whole_config
from sharding.pretrained.wrong_files import WrongFileError, read_small_file

type Given = dict[str, Any]
"""Key such as `train.steps` -> its value, mostly still text. A renamed setting still has the name that was written."""
MISSING = "???"
"""omegaconf's mark for a value that another source has to give."""


class Verbatim(str):
    """Text that was not written on this machine. Neither references nor variables in it are replaced."""

    __slots__ = ()


def verbatim(value: Any) -> Any:
    """Return a value with all its texts as `Verbatim`."""
    if isinstance(value, dict):
        return {name: verbatim(inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [verbatim(inner) for inner in value]
    return Verbatim(value) if isinstance(value, str) else value


def has_reference(value: Any) -> bool:
    """Whether this machine's user has written `${` anywhere in a value."""
    if isinstance(value, dict):
        return any(map(has_reference, value.values()))
    if isinstance(value, list):
        return any(map(has_reference, value))
    return isinstance(value, str) and "${" in value and not isinstance(value, Verbatim)


def nested_sections(given: Given) -> dict[str, Any]:
    """Return settings by key as nested sections."""
    nested: dict[str, Any] = {}
    for key, value in given.items():
        section, _, name = key.rpartition(".")
        (nested.setdefault(section, {}) if section else nested)[name] = value
    return nested


def from_file(path: str) -> Given:
    """Return the settings in a YAML file. Raises ConfigError."""
    try:
        given = from_mapping(read_config_file(path), f"The config file {path}")
    except ConfigError:
        check_slips(path)  # a typo in the file's layout explains more than the error that it has caused
        raise
    if any(
        config_fields()[NEW_NAMES.get(key, key)].interval and re.search(r"\s\w", str(value))
        for key, value in given.items()
        if isinstance(value, str) and value != MISSING and key not in RETIRED
    ):
        check_slips(path)  # YAML has joined the next line to a number
    return given


def config_files(path: str | Path | Sequence[str] | None) -> Sequence[str]:
    """Return the files of `--config`, which may be given several times or not at all."""
    return [str(path)] if isinstance(path, str | Path) else path or ()


def from_mapping(nested: Mapping[str, Any], source: str = "The config") -> Given:
    """Return the settings that a user has written in nested sections. Raises ConfigError."""
    if isinstance(nested, DictConfig):
        nested = plain_settings(nested)
    # A complete config that Tessera has written also has resolved values, which a user's own file must not have.
    if is_whole_config(nested):
        return from_stored(nested, source)
    return _by_key(nested, _user_keys(), source)


def from_stored(nested: Mapping[str, Any], source: str = "The config") -> Given:
    """Return settings that Tessera has written, as in a ticket, with the values that a run has resolved.

    Raises ConfigError.
    """
    return _by_key(nested, config_fields(), source)


@cache
def _user_keys() -> frozenset[str]:
    return frozenset({*user_settings(), *ONCE_DOCUMENTED})


def _by_key(nested: Mapping[str, Any], allowed: Container[str], source: str) -> Given:
    """Flatten nested sections into settings by key. `source` names them in errors."""
    given: Given = {}
    for key, value in _flat(nested, allowed):
        if key in given and isinstance(value, EntryChanges):
            value = value.after(key, given[key])
        elif key in given:  # as `train.steps` and in the section `train`
            raise ConfigError(f"{source} has {key} twice.")
        given[key] = value
    return given


def from_argument(text: str) -> Given:
    """Return the settings in an argument such as `train.steps=20`. Raises ConfigError.

    The value of a text setting is taken as it is, without quotes around it. Only lists and whole sections are read as
    YAML: `faults=[a, b]`. A key such as `data.mix.0.weight` gives `EntryChanges` for `data.mix`.
    """
    key, equals, value = text.partition("=")
    if not equals:
        raise ConfigError(f"Cannot read {quoted(text)}. Write settings as section.key=value.")
    key = key.strip()
    if (entry := split_entry_key(key)) is not None and _is_in_mapping(*entry):
        return dict(_flat({key: _parsed(key, value)}, _user_keys()))  # only its quotes tell a text from a number
    if len(value) > 1 and value[0] == value[-1] and value[0] in "'\"":
        value = value[1:-1]
    return from_mapping({key: _parsed(key, value) if key in sections() and not value.startswith("${") else value})


def _flat(nested: Mapping[str, Any], allowed: Container[str], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (key, value) of each setting in nested sections. Raises ConfigError for one that is not `allowed`."""
    for name, value in nested.items():
        key = f"{prefix}{name}"
        if isinstance(value, EntryChanges) or key in RETIRED:  # parsed already, or no longer a setting
            yield key, value
        elif (entry := split_entry_key(key)) is not None and entry[0] in allowed:
            yield entry[0], EntryChanges((EntryChange(entry[1], _unmarked(_entry_value(*entry, value))),))
        elif (known := NEW_NAMES.get(key, key)) in allowed:
            yield key, _unmarked(_written_value(config_fields()[known], value))
        elif key not in sections():
            _check_spaces(prefix.rstrip("."), {name: value})
            raise ConfigError(unknown_setting(key))
        elif isinstance(value, dict):
            yield from _flat(value, allowed, f"{key}.")
        elif value == MISSING:
            yield key, MISSING
        elif isinstance(value, str) and has_reference(value):
            yield from _flat({key: _section(key, str(value))}, allowed)
        elif value is not None:
            example = next(setting for setting in user_settings() if setting.startswith(f"{key}."))
            raise ConfigError(
                f"{key}={quoted(value)} is not possible: {key} is a section with settings such as {example}."
            )


def _is_in_mapping(key: str, path: tuple[str, ...]) -> bool:
    """Whether a path inside a setting leads into a free-form mapping, as in `optimizer.options.betas`."""
    field = config_fields().get(f"{key}[].{path[1]}") if path[2:] else None
    return (field or config_fields()[key]).value_type is dict


def _entry_value(key: str, path: tuple[str, ...], value: Any) -> Any:
    """Return the value for a place inside a list or a mapping, as its type can read it. Raises ConfigError."""
    if config_fields()[key].value_type is list:
        check_index(key, path)
    if _is_in_mapping(key, path):
        return read_options(".".join([key, *path]), value)
    if not dataclasses.is_dataclass(config_fields()[key].entry_type):
        return value
    # The list has dataclasses. The path names a whole entry (`data.mix.0`), or one of its fields (`data.mix.0.weight`).
    if len(path) == 1:
        return _entry(key, _parsed(key, value) if isinstance(value, str) and value.lstrip()[:1] == "{" else value)
    field = config_fields().get(f"{key}[].{path[1]}")
    if field is None:
        raise ConfigError(unknown_setting(f"{key}[{path[0]}].{path[1]}"))
    return value if path[2:] else _written_value(field, value)


def _check_spaces(place: str, entry: Mapping[Any, Any]) -> None:
    """Raise ConfigError for `{a:1}` and `{a=1}`, which YAML reads as a name without a value."""
    for name, value in entry.items():
        if value is None and re.search(r"[:=]", str(name)):
            raise ConfigError(
                f"{place or 'The config'} has {quoted(name)} as a name without a value. Write {{a: 1, b: 2}}, with a "
                "space after each colon."
            )


def _unmarked(value: Any) -> Any:
    """Turn all `Unquoted` texts in a value into plain `str`, since omegaconf and PyYAML's writer refuse them."""
    if isinstance(value, dict):
        return {_unmarked(name): _unmarked(inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_unmarked(inner) for inner in value]
    return str(value) if isinstance(value, Unquoted) else value


def _section(key: str, reference: str) -> Any:
    """Return the settings of a section that is one reference. They are needed at once, to merge the sources."""
    check_references({key: reference})
    try:
        value = OmegaConf.create({key: reference})[key]
        value = OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value
    except OmegaConfBaseException as error:
        reason = str(error).splitlines()[0]
        raise ConfigError(f"{key}: {reason}. A whole section can only come from ${{oc.env:NAME}}.") from None
    return _parsed(key, value) if isinstance(value, str) else value


def _written_value(setting: Setting, value: Any) -> Any:
    """Return what can be read of a value before its references are replaced. `read_value` does the rest afterwards."""
    if value == MISSING:
        return value
    if not (isinstance(value, str) and has_reference(value)):
        return _value(setting, value)
    if value.lstrip()[:1] in ("[", "{"):
        with contextlib.suppress(ConfigError):  # YAML stumbles over the braces of a reference without quotes
            return _value(setting, value)
    return value


def read_value(key: str, value: Any, written: Any = None) -> Any:
    """Return what a reference has yielded for a setting, read as if it were written there. Raises ConfigError.

    written: the setting with its references. Its other values have been read already.
    """
    setting = config_fields()[key]
    if setting.value_type is str and isinstance(value, int | float):  # `run_id=${train.steps}`
        value = json.dumps(value)
    return _unmarked(_value(setting, _with_marks(value, written)))


def _with_marks(value: Any, written: Any) -> Any:
    """Return a value in which the texts that references have yielded are `Unquoted`."""
    if isinstance(value, dict) and isinstance(written, dict):
        return {name: _with_marks(inner, written.get(name)) for name, inner in value.items()}
    if isinstance(value, list) and isinstance(written, list):
        return [_with_marks(inner, source) for inner, source in zip(value, written, strict=True)]
    return Unquoted(value) if isinstance(value, str) and has_reference(written) else value


def _value(setting: Setting, value: Any) -> Any:
    """Bring a value into the shape of its setting's type. An empty value empties it; one entry becomes a list."""
    if setting.optional and value in ("", "null"):
        return None
    # `data.field=[question, answer]` is stored as the text "question,answer".
    if setting.key == "data.field" and isinstance(value, list) and len(value) == 2:
        return ",".join(map(str, value))
    if setting.value_type is dict:
        return _mapping(setting.key, value)
    if setting.optional:
        return value
    if setting.value_type is not list:
        return "" if value is None else value
    if isinstance(value, str) and value.lstrip()[:1] in ("[", "{") and not isinstance(value, Verbatim):
        value = _parsed(setting.key, value)
    if value in ("", None):
        return []
    entries = value if isinstance(value, list) else [value]
    return [_entry(setting.key, entry) for entry in entries]


def _entry(key: str, entry: Any) -> Any:
    """Return an entry of a list, with those of its fields parsed that are free-form mappings."""
    if not isinstance(entry, dict):
        return entry
    _check_spaces(key, entry)
    mappings = {
        name for name in entry if (field := config_fields().get(f"{key}[].{name}")) and field.value_type is dict
    }
    waiting = {name for name in mappings if isinstance(entry[name], str) and has_reference(entry[name])}
    unset = {name for name in mappings if entry[name] is None}  # an empty mapping would replace the common one
    return entry | {name: _mapping(f"{key}[].{name}", entry[name]) for name in mappings - waiting - unset}


def _mapping(key: str, value: Any) -> Any:
    """Return a mapping of any content: given as YAML, or as the path of a JSON file. Raises ConfigError."""
    if value in ("", None):
        return {}
    if isinstance(value, Verbatim):  # no path, and no YAML
        return value
    if isinstance(value, str) and not value.lstrip().startswith("{"):
        return _read_json(key, value)
    return read_options(key, _parsed(key, value) if isinstance(value, str) else value)


def _read_json(key: str, path: str) -> Any:
    try:
        content = json.loads(read_small_file(Path(file_url_path(path)).expanduser(), MAX_BYTES))
    except WrongFileError as error:
        raise ConfigError(f"{key}={quoted(path)} {error}. Name a file of JSON.") from None
    except (OSError, ValueError, RecursionError) as error:
        reason = error.strerror if isinstance(error, OSError) else f"it is not JSON: {error}"
        raise ConfigError(f"{key}={quoted(path)} cannot be read: {reason}.") from None
    if not isinstance(content, dict):
        raise ConfigError(f"{key}={quoted(path)} must contain a JSON object: {{...}}.")
    return content


def _parsed(key: str, value: str) -> Any:
    try:
        return parse_yaml(value)
    except ConfigError as error:
        raise ConfigError(
            f"{key}={quoted(value)} cannot be read: {error}. Write a list as [a, b] and a section as {{a: 1}}, with "
            "quotes around special characters."
        ) from None
