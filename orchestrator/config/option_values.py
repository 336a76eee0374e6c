"""Reads the values in a mapping such as `optimizer.options`, which have no setting that says their type.

Only what YAML has without quotes is read. A text in quotes, and every value from Python, stays as it is.

    3, 1_000, 1e-3, inf    numbers          yes, off            truth values          null, None    None
    007, 0x1f, 0,5, nan    refused          (0.9, 0.95), none   refused               'yes', adam   texts
"""

from __future__ import annotations

import re
from typing import Any

from orchestrator.config.run_config import ConfigError
from orchestrator.config.suggestions import quoted
from orchestrator.config.yaml_text import Unquoted

TRUTH = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
NOTHING = ("None", "null", "Null", "NULL", "~")
_DIGITS = r"[0-9]+(?:_[0-9]+)*"
_INTEGER = re.compile(rf"[+-]?{_DIGITS}")
_REAL = re.compile(rf"[+-]?(?:{_DIGITS}\.?(?:{_DIGITS})?|\.{_DIGITS})(?:[eE][+-]?[0-9]+)?")
_INFINITY = re.compile(r"[+-]?\.?inf(?:inity)?", re.IGNORECASE)
_UNCLEAR_NUMBER = re.compile(r"[+-]?(?:0[0-9_]+|0[xob][0-9a-f_]+|\.?nan|[0-9]+(?:,[0-9]+)+)", re.IGNORECASE)
_TUPLE = re.compile(r"\([^)]*|\(.*,.*\)|\(\)")
"""Within braces, YAML cuts a tuple at its first comma."""
_LONGEST_NUMBER = 400


def read_options(place: str, value: Any) -> Any:
    """Return a value with its numbers, truth values and None. Raises ConfigError for what could mean two things.

    place: names the value for the user, such as `optimizer.options.betas`.
    """
    if isinstance(value, dict):
        options = {}
        for name, inner in value.items():
            _check_name(place, name, inner)
            options[str(name)] = read_options(f"{place}.{name}", inner)
        return options
    if isinstance(value, list):
        return [read_options(f"{place}[{index}]", inner) for index, inner in enumerate(value)]
    if not isinstance(value, Unquoted):
        return value
    return _read(place, str(value))


def needs_quotes(text: str) -> bool:
    """Whether a text would not be read as itself without quotes."""
    try:
        return _read("", text) is not text
    except ConfigError:
        return True


def _read(place: str, text: str) -> Any:
    """Return the number, truth value or None that an unquoted text stands for, or else the same text object."""
    if "${" in text or len(text) > _LONGEST_NUMBER:  # a reference is read once it is replaced
        return text
    if text.lower() in TRUTH:
        return TRUTH[text.lower()]
    if text in NOTHING:
        return None
    if text.lower() == "none" and not place.startswith("local."):  # in DeepSpeed's settings it is a word
        raise ConfigError(f"{place}={text} is unclear. Write null for no value, or '{text}' in quotes for the text.")
    if _TUPLE.fullmatch(text):
        raise ConfigError(
            f"{place} begins with a parenthesis, but YAML has no tuples. Write a list as [0.9, 0.95], or a text in "
            "quotes."
        )
    if _UNCLEAR_NUMBER.fullmatch(text):
        raise ConfigError(
            f"{place}={quoted(text)} is unclear. Write a number as 10 or 0.5, a list as [1, 2], or a text in quotes."
        )
    if _INTEGER.fullmatch(text):
        return int(text)
    if _REAL.fullmatch(text):
        return float(text)
    if _INFINITY.fullmatch(text):
        return float(text.replace(".", ""))
    return text


def _check_name(place: str, name: Any, value: Any) -> None:
    """Raise ConfigError for a key that shows a typo in the mapping, or that is not a text."""
    if isinstance(name, Unquoted) and value is None and not name.isidentifier():  # as in {a:1}, {a=1} and {a: 0,5}
        raise ConfigError(
            f"{place} has {quoted(str(name))} as a name without a value. Write options as {{a: 0.5, b: [1, 2]}}, with "
            "a space after each colon."
        )
    if not isinstance(name, str) or (isinstance(name, Unquoted) and _REAL.fullmatch(name)):
        raise ConfigError(
            f"{place} has the key {quoted(str(name))}, which would arrive as a text. Write it in quotes, or use a list."
        )
