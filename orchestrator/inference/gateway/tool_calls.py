"""Reads the calls that a model has written between its marks, in any of the usual notations. Nothing is evaluated.

A call counts only if it is closed and all of its text is used. A value between tags gets the type that its schema
allows, also through `$ref`, `allOf`, `anyOf`, `oneOf` and `enum`; a value in JSON stays as it was written.
"""

from __future__ import annotations

import contextlib
import json
import re
import secrets
import string
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from orchestrator.inference.gateway.argument_types import typed
from orchestrator.inference.gateway.literals import Scanner, unique

Schemas = Mapping[str, Mapping[str, Any]]
"""The name of each tool that was offered -> the schema of its arguments."""
_Calls = Iterator[tuple[str, Any]]
_NAME = re.compile(r"[\w.-]+")
_KEYWORD = re.compile(r"[^\s=,()'\"]+")
_BEFORE_JSON = re.compile(
    r"([\w.-]+)\s*(?:\[CALL_ID\]\w*)?(?:\[ARGS\]|(?:<\|channel\|>\w+)?\s*(?:<\|constrain\|>)?\w*<\|message\|>)?\s*(?=\{)"
)
_ARGUMENTS = ("arguments", "parameters", "args", "input")
_BESIDE_ARGUMENTS = frozenset(("name", "id", "type", "index"))
_JSON = json.JSONDecoder(strict=False, object_pairs_hook=unique)


@dataclass(frozen=True)
class _Tags:
    """A notation that has each value between tags. A value ends only where the next one or the call's end follows."""

    head: re.Pattern[str]
    key: re.Pattern[str]
    value_end: re.Pattern[str]
    end: re.Pattern[str]
    padding: str = ""


_QWEN_TAGS = _Tags(
    re.compile(r"\s*<function=([\w.-]+)>"),
    re.compile(r"<parameter=([^<>]*)>"),
    re.compile(r"</parameter>\s*(?=<parameter=|</function>\s*(?:\Z|<function=))"),
    re.compile(r"</function>\s*"),
    "\n",
)
_GLM_TAGS = _Tags(
    re.compile(r"([\w.-]+)"),
    re.compile(r"<arg_key>([^<]*)</arg_key>\s*<arg_value>"),
    re.compile(r"</arg_value>\s*(?=<arg_key>|\Z)"),
    re.compile(r"\Z"),
)


def _new_id() -> str:
    """Mistral's templates accept only nine letters and digits."""
    return "".join(secrets.choice(string.ascii_letters + string.digits) for _ in range(9))


@dataclass(frozen=True)
class ToolCall:
    """One call of a function."""

    name: str
    arguments: str
    """A JSON object."""
    id: str = field(default_factory=_new_id, compare=False)


def read_calls(text: str, tools: Schemas, *, is_closed: bool = True) -> list[ToolCall]:
    """Return the calls that are all of a text. There are none unless all are complete, and name offered tools.

    is_closed: whether a closing mark has followed the text. GLM's notation has no end of its own.
    """
    text = text.strip()
    notations = [_json_calls(text, tools), _named_json(text), _gemma_call(text), _python_calls(text)]
    notations += [_tagged_calls(text, tools, tags) for tags in (_QWEN_TAGS, _GLM_TAGS)[: 1 + is_closed]]
    for notation in notations:
        with contextlib.suppress(ValueError, LookupError, TypeError, RecursionError):
            calls = list(notation)
            if calls and all(name in tools and isinstance(values, dict) for name, values in calls):
                return [
                    ToolCall(name, json.dumps(values, ensure_ascii=False, allow_nan=False)) for name, values in calls
                ]
    return []


def _json_calls(text: str, tools: Schemas) -> _Calls:
    """Read objects with a name and arguments, in a list or one after the other."""
    while text:
        found, end = _JSON.raw_decode(text)
        for call in found if isinstance(found, list) and found else [found]:
            yield _json_call(call, tools)
        text = text[end:].lstrip(string.whitespace + ";,")


def _json_call(call: object, tools: Schemas) -> tuple[str, Any]:
    if not isinstance(call, dict):
        raise ValueError("it is no object")
    others = [key for key in call if key not in _BESIDE_ARGUMENTS]
    if others == ["function"] and "name" not in call:
        return _json_call(call["function"], tools)
    if call.get("type", "function") not in ("function", "tool_use", "tool_call"):
        raise ValueError("its type may be an argument")
    if call.keys() <= {"name", "type"} and not tools[call["name"]].get("required"):
        return call["name"], {}
    if len(others) != 1 or others[0] not in _ARGUMENTS:
        raise ValueError("its arguments are missing, or it has more than those")
    values = call[others[0]]
    return call["name"], _JSON.decode(values) if isinstance(values, str) else values


def _named_json(text: str) -> _Calls:
    """Read a name that is followed by JSON, with only the marks of Mistral or gpt-oss between them."""
    if found := _BEFORE_JSON.match(text):
        yield found[1], _JSON.decode(text[found.end() :])


def _gemma_call(text: str) -> _Calls:
    scanner = Scanner(text)
    scanner.expect("call:")
    name = scanner.match(_NAME)
    values = scanner.value()
    if scanner.is_at_end:
        yield name, values


def _python_calls(text: str) -> _Calls:
    """Read calls with keyword arguments, in a list or one after the other."""
    scanner = Scanner(text)

    def argument() -> tuple[str, Any]:
        if not (name := scanner.match(_KEYWORD)):
            raise ValueError("an argument has no name")
        scanner.expect("=")
        return name, scanner.value()

    def call() -> tuple[str, Any]:
        name = scanner.match(_NAME)
        scanner.expect("(")
        return name, unique(scanner.items(argument, ")"))

    while not scanner.is_at_end:
        yield from scanner.items(call, "]") if scanner.take("[") else [call()]
        scanner.match(re.compile("[,;]"))


def _tagged_calls(text: str, tools: Schemas, tags: _Tags) -> _Calls:
    while text:
        head = _found(tags.head.match(text))
        text = text[head.end() :].lstrip()
        pairs = []
        while key := tags.key.match(text):
            end = _found(tags.value_end.search(text, key.end()))
            value = text[key.end() : end.start()].removeprefix(tags.padding).removesuffix(tags.padding)
            if tags.key.search(value):
                raise ValueError("a value was not closed, or other text stands between two values")
            name = key[1].strip()
            pairs.append((name, typed(name, value, tools[head[1]])))
            text = text[end.end() :]
        text = text[_found(tags.end.match(text)).end() :]
        yield head[1], unique(pairs)


def _found(match: re.Match[str] | None) -> re.Match[str]:
    if match is None:
        raise ValueError("a tag is missing")
    return match
