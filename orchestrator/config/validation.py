"""Turns the given settings into a run config. All types and ranges are checked in one pass.

pydantic reads the values by the types of the config's dataclasses.
"""

from __future__ import annotations

from difflib import get_close_matches
from typing import Any

from pydantic import BaseModel, ConfigDict, ValidationError

from orchestrator.config.given import Given, nested_sections
from orchestrator.config.resolution import check_filled, resolved, values_by_key
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.settings import config_fields
from orchestrator.config.suggestions import quoted, unknown_setting
from orchestrator.config.written_values import meant_value


class _Validated(BaseModel):
    """Reads the config's plain dataclasses with these options."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False, defer_build=True)
    config: RunConfig


def validated(given: Given) -> RunConfig:
    """Return the config with only these settings, without what `load` derives from them. Raises ConfigError."""
    check_filled(given)
    return typed(resolved(given, values_by_key(RunConfig())))


def typed(given: Given) -> RunConfig:
    """Return the config of settings whose references are replaced. Raises ConfigError with a line for each mistake."""
    values = {key: meant_value(key, value) for key, value in given.items()}
    if str(values.get("train.seq_len")).strip().lower() == "auto":
        del values["train.seq_len"]
        values["train.auto_seq_len"] = True
    if str(values.get("train.steps")).strip().lower() == "auto":
        del values["train.steps"]
        values["train.auto_steps"] = True
    if values.get("data.mix") and values.get("data.source") == "":  # emptied to make room for the mix
        del values["data.source"]
    try:
        return _Validated.model_validate({"config": nested_sections(values)}).config
    except ValidationError as error:
        mistakes = error.errors(include_url=False, include_context=False)
        messages = (_message(mistake["loc"][1:], mistake["input"]) for mistake in mistakes)
        raise ConfigError("\n".join(dict.fromkeys(messages))) from None


def _message(place: tuple[int | str, ...], value: Any) -> str:
    """Return the sentence about a wrong value.

    Args:
        place: names and list indexes that lead to it, such as ("emulate", "overrides", 0, "up_mbps").
        value: as the user gave it.
    """
    if place[-1] in ("bool", "literal['auto']") and len(place) > 2:  # pydantic reports each type of a union
        place = place[:-1]
    if isinstance(place[-1], int):  # an entry of the wrong type
        place = place[:-1]
    shown = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in place).removeprefix(".")
    key = "".join("[]" if isinstance(part, int) else f".{part}" for part in place).removeprefix(".")
    setting = config_fields().get(key)
    if setting is None:
        return unknown_setting(shown)
    if value == "":
        return f"{shown} is empty. It must be {setting.allowed}."
    meant = get_close_matches(str(value).lower(), setting.choices, n=1, cutoff=0.7)
    return f"{shown}={quoted(value)} must be {setting.allowed}.{f' Did you mean {meant[0]}?' if meant else ''}"
