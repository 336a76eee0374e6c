"""Replaces `${...}` references and refuses `???`, so that all later code reads plain values.

omegaconf does the replacing. A reference may name a setting that nobody has given, whose value a preset or a pretrained
model decides. Until that value is known, a marker stands for it, and a setting that ends up with a marker has to wait.

`loading.load` first calls `resolved_early`, which leaves those settings out. Once it has composed a config, `resolved`
replaces the rest. `check_decided` then refuses references to values that only the start of the run decides.

With `run_id=deep-${model.num_layers}` and a preset, `resolved_early` gets `deep-__undecided_model.num_layers__`, and so
leaves `run_id` out. `resolved` later gets the preset's number of layers.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from functools import reduce
from typing import Any

from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from orchestrator.config.given import MISSING, Given, Verbatim, has_reference, nested_sections, read_value
from orchestrator.config.references import check_references
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.settings import config_fields, resolved_keys
from orchestrator.config.written_values import PATHS

_MARKER = re.compile(r"__undecided_([\w.]+?)__")
_NO_VARIABLE = re.compile(r"\$\{(?!oc\.env:)")
_SHELL_VARIABLE = re.compile(r"(?<!\\)\$\{([A-Z][A-Z0-9_]*)\}")


def values_by_key(config: RunConfig) -> Given:
    """Return the value of each setting of a config."""
    return {key: reduce(getattr, key.split("."), config) for key in config_fields() if "[]" not in key}


def check_filled(given: Mapping[str, Any]) -> None:
    """Raise ConfigError that names every setting which is still `???`."""
    missing = [place for key, value in given.items() for place in _missing_places(key, value)]
    if missing:
        verb = "is" if len(missing) == 1 else "are"
        raise ConfigError(f"{', '.join(missing)} {verb} missing: replace ??? in the config, or override it.")


def _missing_places(place: str, value: Any) -> list[str]:
    if isinstance(value, dict):
        return [missing for name, inner in value.items() for missing in _missing_places(f"{place}.{name}", inner)]
    if isinstance(value, list):
        return [missing for index, inner in enumerate(value) for missing in _missing_places(f"{place}[{index}]", inner)]
    return [place] if value == MISSING and not isinstance(value, Verbatim) else []


def resolved_early(given: Given) -> Given:
    """Return the settings whose references need only other given settings and the environment. Raises ConfigError.

    The others are left out.
    """
    if not has_reference(given):
        return given
    known = {key: value for key, value in given.items() if not is_auto(key, value)}
    tree = _tree({key: _marker(key) for key in config_fields() if "[]" not in key} | known)
    plain = {}
    for key, value in given.items():
        if not has_reference(value):
            plain[key] = value
            continue
        try:
            replaced = _replaced(tree, key)
        except ConfigError as error:
            if not _MARKER.search(str(error)):
                raise
            continue
        if not _MARKER.search(str(replaced)):
            plain[key] = read_value(key, replaced, value)
    return plain


def resolved(given: Given, values: Mapping[str, Any]) -> Given:
    """Return the settings with all references replaced. Raises ConfigError.

    Args:
        given: the settings as they are written.
        values: the value that a reference gets, for each setting that is not in `given`.
    """
    if not has_reference(given):
        return given
    tree = _tree(_literal(values) | given)
    referring = {key: value for key, value in given.items() if has_reference(value)}
    return given | {key: read_value(key, _replaced(tree, key), value) for key, value in referring.items()}


def check_decided(given: Given, config: RunConfig) -> None:
    """Raise ConfigError if a setting refers to one that the config still leaves to the start of the run."""
    late = _decided_at_start(config)
    known = _literal(values_by_key(config)) | given
    markers = {key: _marker(key) for key in late}
    tree = _tree(known | markers)
    for key, value in given.items():
        if key == "checkpoint.resume" and value in ("${checkpoint.url}", "${.url}"):
            continue  # allowed: the run then resumes from whichever store it chooses at its start
        if not has_reference(value):
            continue
        # A setting that is itself left open, such as an empty run_id, may be so because of what it refers to.
        own_tree = _tree(known | markers | {key: value}) if key in late else tree
        if marker := _MARKER.search(str(_replaced(own_tree, key))):
            raise ConfigError(
                f"{key} refers to {marker[1]}, which is only decided when the run starts: {late[marker[1]]}, or "
                "write the value out."
            )


def _decided_at_start(config: RunConfig) -> dict[str, str]:
    """Return the settings that get their value only when a run starts, each with what would decide it earlier."""
    train = config.train
    model = config.model
    values = values_by_key(config)
    late = {key: "refer to another setting" for key in resolved_keys() if values[key] == config_fields()[key].default}
    if not config.run_id:
        late["run_id"] = "set run_id"
    if train.epochs or train.auto_steps:
        late["train.steps"] = "set train.steps to a number"
    if train.auto_seq_len:
        late["train.seq_len"] = "set train.seq_len to a number"
    if train.auto_warmup:
        late["optimizer.warmup_steps"] = "set optimizer.warmup_steps"
    if train.has_pairs and not train.pairs:
        late["train.pairs"] = "set train.pairs"
    if not model.vocab_size:
        late["model.vocab_size"] = "set model.vocab_size"
    if model.mask_documents and model.separator_id < 0:
        late["model.separator_id"] = "set model.separator_id"
    if config.site.trains and not config.checkpoint.url:
        late["checkpoint.url"] = "set checkpoint.url"
    return late


def _marker(key: str) -> str:
    return f"__undecided_{key}__"


def is_auto(key: str, value: Any) -> bool:
    """Whether this value leaves its setting to the start of the run."""
    return key in ("train.steps", "train.seq_len") and str(value).strip().lower() == "auto"


def _literal(value: Any) -> Any:
    """Return a value of a finished config as plain values, in whose texts nothing is replaced."""
    if dataclasses.is_dataclass(value):
        value = vars(value)
    if isinstance(value, dict):
        return {name: _literal(inner) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_literal(inner) for inner in value]
    return Verbatim(value) if isinstance(value, str) else value


def _escaped(key: str, value: Any) -> Any:
    """Escape the `${` that omegaconf must leave alone: in `Verbatim` texts, and shell variables in paths."""
    if isinstance(value, dict):
        return {str(name): _escaped(f"{key}.{name}", inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_escaped(f"{key}[]", inner) for inner in value]
    if isinstance(value, Verbatim):
        return re.sub(r"(\\*)\$\{", r"\1\1\\${", str(value))
    if isinstance(value, str) and key in PATHS:  # `meant_value` replaces the shell's form of a variable
        return _SHELL_VARIABLE.sub(r"\\${\1}", value)
    return value


def _tree(values: Given) -> Any:
    """Build the omegaconf tree in which the references among these settings are looked up."""
    referring = {key: value for key, value in values.items() if has_reference(value)}
    # omegaconf is slow to build a tree of all settings, and references to environment variables need none of them.
    if not _NO_VARIABLE.search(str(referring)):
        values = referring
    nested = nested_sections({key: _escaped(key, value) for key, value in values.items() if key in config_fields()})
    check_references(nested)
    try:
        return OmegaConf.create(nested)
    except OmegaConfBaseException as error:
        raise _refusal(error.full_key, error) from None


def _replaced(tree: Any, key: str) -> Any:
    try:
        value = reduce(lambda node, name: node[name], key.split("."), tree)
        return OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value
    except OmegaConfBaseException as error:
        raise _refusal(key, error) from None


def _refusal(key: str | None, error: Exception) -> ConfigError:
    where = f"{key}: " if key else ""
    reason = str(error).splitlines()[0]
    return ConfigError(f"{where}{reason}. References are written as ${{section.key}} or ${{oc.env:NAME}}.")
