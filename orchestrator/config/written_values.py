"""Interprets values as people write them: `1e4` steps, `None` for no folder, or `$HOME` in a path.

`validation.typed` passes every value through `meant_value` before pydantic checks its type. What could mean two things,
such as `10.000`, is refused.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Any

from checkpoint.storage.written_paths import UnusableFolderError, file_url_path, meant_path
from orchestrator.config.given import Verbatim
from orchestrator.config.run_config import ConfigError
from orchestrator.config.settings import Setting, config_fields
from orchestrator.config.suggestions import quoted
from orchestrator.data.config import NO_CORPUS

PATHS = frozenset(
    {
        *("checkpoint.url", "checkpoint.resume", "data.source", "data.tokenizer", "data.cache", "model.pretrained"),
        *(
            "mesh.invitation_dir",
            "mesh.rendezvous",
            "telemetry.output",
            "telemetry.tensorboard",
            "telemetry.mlflow",
            "data.validation",
            "data.replay",
            "model.adapter",
            "model.config",
            "data.chat_template",
        ),
        *("local.offload_dir", "local.overrides[].offload_dir", "data.mix[].source"),
        *("limits.state_dir", "public.page", "serve.keys_file", "serve.draft_model"),
    }
)
_URLS = ("checkpoint.url", "checkpoint.resume", "data.source", "data.tokenizer", "mesh.rendezvous", "public.page")
"""The settings of `PATHS` that are opened as URLs."""
LISTS_OF_PATHS = ("data.ordinary", "telemetry.eval_tasks")
NOTHING = ("none", "null", "nil", "undefined", "false", "no", "off")
SOMETHING = ("true", "yes", "on")
IN_THOUSANDS = ("model.rope_theta", "data.mix[].weight")
"""Settings that are often 1,000 or more, like those with a unit, so that a point could separate thousands."""


def meant_value(key: str, value: Any, *, is_own: bool = True) -> Any:
    """Return what a user means by the value of a setting. Raises ConfigError where that is not clear.

    is_own: whether this machine's user has written it. Only then are variables replaced.
    """
    setting = config_fields().get(key)
    is_own = is_own and not isinstance(value, Verbatim)
    if isinstance(value, list):
        return [_meant_entry(key, entry, is_own=is_own) for entry in value]
    if isinstance(value, dict):  # with plain texts, whoever has written them
        return json.loads(json.dumps(value, default=str))
    if setting is None or not isinstance(value, str):
        return value
    if key in PATHS:
        return _path(setting, value) if is_own else value
    if setting.optional and setting.value_type is not str and value.lower() in ("none", "null"):
        return None
    if setting.value_type is float and (setting.unit or key in IN_THOUSANDS):
        check_point(key, value)
    return whole_number(key, value) if setting.value_type is int else value


def _meant_entry(key: str, entry: Any, *, is_own: bool) -> Any:
    if isinstance(entry, dict):
        return {name: meant_value(f"{key}[].{name}", inner, is_own=is_own) for name, inner in entry.items()}
    if key in LISTS_OF_PATHS and isinstance(entry, str) and is_own and not isinstance(entry, Verbatim):
        return _meant_path(entry, key)
    return entry


def written_paths(given: Mapping[str, Any]) -> Iterator[str]:
    """Yield the paths and URLs in settings by key. Some may be names, such as that of a model on the Hub."""
    for key, value in given.items():
        entries = value if isinstance(value, list) else [value]
        for entry in entries:
            if isinstance(entry, dict):
                yield from written_paths({f"{key}[].{name}": inner for name, inner in entry.items()})
            elif isinstance(entry, str) and (key in PATHS or key in LISTS_OF_PATHS):
                yield file_url_path(entry)


def check_point(key: str, text: str) -> None:
    """Raise ConfigError for `10.000` or `2.500`, which many countries write for thousands.

    A fraction needs no zero at its end, so `18.734` is taken as one.
    """
    number = text.strip()
    if re.fullmatch(r"\+?[1-9]\d{0,2}\.\d\d0", number):
        raise ConfigError(f"{key}={number} is ambiguous: write {number.replace('.', '')} or {float(number):g}.")


def whole_number(key: str, text: str) -> int | str:
    """Return the number that `1e4` means, and any other text as it is. Raises ConfigError for `1.000`."""
    if re.fullmatch(r"[+-]?\d+(\.\d{3})+", text.strip()):
        raise ConfigError(f"{key}={quoted(text)} must be a whole number: write it without a point.")
    if re.fullmatch(r"\d{1,20}(\.\d{0,20})?[eE]\+?\d{1,2}", text.strip()):
        number = Decimal(text)
        return int(number) if number == number.to_integral_value() else text
    return text


def _path(setting: Setting, text: str) -> str:
    """Interpret the value of a path setting. A word such as `none` empties it, where the setting may be empty."""
    word = text.strip().lower()
    if word in NOTHING and (setting.key == "data.source" or not setting.default):
        return NO_CORPUS if setting.key == "data.source" else ""
    if word in NOTHING + SOMETHING:
        raise ConfigError(f"{setting.key}={text} must be a path. For one of this name, write ./{text}.")
    path = _meant_path(text, setting.key)
    is_plain_url = setting.key in _URLS and text == f"file://{path}" and "%" not in text
    return text if is_plain_url else path  # messages repeat it as it was written


def _meant_path(text: str, key: str) -> str:
    try:
        return meant_path(text, key)
    except UnusableFolderError as error:
        raise ConfigError(str(error)) from None
