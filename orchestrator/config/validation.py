"""Turns the given settings into a run config. All types and ranges are checked in one pass.

omegaconf merges the settings into the defaults and resolves references such as `${train.steps}` and `${oc.env:HOME}`;
pydantic reads the values by the types of the config's dataclasses.
"""

from __future__ import annotations

import dataclasses
import re
from difflib import get_close_matches
from functools import reduce
from operator import getitem
from typing import Any

from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException
from pydantic import BaseModel, ConfigDict, ValidationError

from orchestrator.config.given import Given, Verbatim
from orchestrator.config.references import check_references
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.settings import settings
from orchestrator.config.suggestions import quoted, unknown_setting
from orchestrator.config.written_values import PATHS, meant_value


class _Validated(BaseModel):
    """Reads the config's plain dataclasses with these options."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False, defer_build=True)
    config: RunConfig


def validated(given: Given) -> RunConfig:
    """Return the config with these settings. Raises ConfigError with one line for each mistake."""
    values = {
        key: meant_value(key, value, is_own=not isinstance(given[key], Verbatim))
        for key, value in _resolved(given).items()
    }
    if str(values.get("train.seq_len")).strip().lower() == "auto":
        del values["train.seq_len"]
        values["train.auto_seq_len"] = True
    if str(values.get("train.steps")).strip().lower() == "auto":
        del values["train.steps"]
        values["train.auto_steps"] = True
    try:
        return _Validated.model_validate({"config": _nested(values)}).config
    except ValidationError as error:
        found = error.errors(include_url=False, include_context=False)
        raise ConfigError("\n".join(_message(mistake["loc"][1:], mistake["input"]) for mistake in found)) from None


def _nested(given: Given) -> dict[str, Any]:
    nested: dict[str, Any] = {}
    for key, value in given.items():
        section, _, name = key.rpartition(".")
        (nested.setdefault(section, {}) if section else nested)[name] = value
    return nested


def _escaped(value: Any) -> Any:
    """Return a value of which omegaconf replaces only the references of this machine's user."""
    if isinstance(value, dict):
        return {str(name): _escaped(one) for name, one in value.items()}
    if isinstance(value, list):
        return [_escaped(one) for one in value]
    return re.sub(r"(\\*)\$\{", r"\1\1\\${", str(value)) if isinstance(value, Verbatim) else value


def _resolved(given: Given) -> Given:
    """Return the settings with all references replaced. Raises ConfigError."""
    if "${" not in str(given):
        return given
    escaped = _escaped(given)
    for key in PATHS.intersection(given):  # the shell's form of a variable
        if isinstance(escaped[key], str):
            escaped[key] = re.sub(r"(?<!\\)\$\{([A-Z][A-Z0-9_]*)\}", r"\\${\1}", escaped[key])
    check_references(_nested(escaped))
    try:
        merged = OmegaConf.merge(dataclasses.asdict(RunConfig()), _nested(escaped))
        found: Any = OmegaConf.to_container(merged, resolve=True)
    except OmegaConfBaseException as error:
        where = f"{error.full_key}: " if error.full_key else ""
        reason = str(error).splitlines()[0]
        raise ConfigError(f"{where}{reason}. References are written as ${{section.key}} or ${{oc.env:NAME}}.") from None
    return {key: reduce(getitem, key.split("."), found) for key in given}


def _message(place: tuple[int | str, ...], value: Any) -> str:
    """Return the sentence about a wrong value.

    Args:
        place: names and list indexes that lead to it, such as ("emulate", "overrides", 0, "up_mbps").
        value: as the user gave it.
    """
    if isinstance(place[-1], int):  # an entry of the wrong type
        place = place[:-1]
    shown = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in place).removeprefix(".")
    key = "".join("[]" if isinstance(part, int) else f".{part}" for part in place).removeprefix(".")
    setting = settings().get(key)
    if setting is None:
        return unknown_setting(key)
    if value == "":
        return f"{shown} is empty. It must be {setting.allowed}."
    meant = get_close_matches(str(value).lower(), setting.choices, n=1, cutoff=0.7)
    return f"{shown}={quoted(value)} must be {setting.allowed}.{f' Did you mean {meant[0]}?' if meant else ''}"
