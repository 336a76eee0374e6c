"""Reads the calls that a model has written between its marks, in any of the usual notations. Nothing is evaluated."""

from __future__ import annotations

import ast
import contextlib
import json
import re
import secrets
import string
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

Schemas = Mapping[str, Mapping[str, Any]]
"""The name of each tool that was offered -> the schema of its arguments."""
_Calls = Iterator[tuple[str, Any]]
_NAME = re.compile(r"(?:<function=|call:)?([\w.-]+)")
_TAGGED = re.compile(
    r"<parameter=([^>]*)>\n?(.*?)\n?</parameter>|<arg_key>([^<]*)</arg_key>\s*<arg_value>(.*?)</arg_value>", re.DOTALL
)
_JSON = json.JSONDecoder(strict=False)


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


def read_calls(text: str, tools: Schemas) -> list[ToolCall]:
    """Return the calls in a text. There are none unless all are complete, and name tools that were offered."""
    text = text.strip()
    for notation in (_json_calls(text), _named_call(text, tools), _python_calls(text)):
        with contextlib.suppress(
            ValueError, SyntaxError, LookupError, TypeError, AttributeError, RecursionError, MemoryError
        ):
            calls = list(notation)
            if calls and all(name in tools and isinstance(values, dict) for name, values in calls):
                return [
                    ToolCall(name, json.dumps(values, ensure_ascii=False, allow_nan=False)) for name, values in calls
                ]
    return []


def _json_calls(text: str) -> _Calls:
    """Read objects with a name and arguments, in a list or one after the other."""
    while text:
        found, end = _JSON.raw_decode(text)
        for call in found if isinstance(found, list) else [found]:
            values = call.get("arguments", call.get("parameters", {}))
            yield call["name"], _JSON.decode(values) if isinstance(values, str) else values
        text = text[end:].lstrip(string.whitespace + ";,")


def _named_call(text: str, tools: Schemas) -> _Calls:
    """Read a name that is followed by tags, by JSON, or by Gemma's variant of JSON."""
    if (found := _NAME.match(text)) is None:
        return
    name, rest = found[1], text[found.end() :]
    if text.startswith("call:"):
        parts = enumerate(rest.split('<|"|>'))
        quoted = (json.dumps(one) if at % 2 else re.sub(r"(?<=[{,])\s*([\w.-]+):", r'"\1":', one) for at, one in parts)
        yield name, _JSON.decode("".join(quoted))
    elif text == name or rest.endswith(("</function>", "</arg_value>")):
        schemas, pairs = tools[name].get("properties", {}), ((a or c, b or d) for a, b, c, d in _TAGGED.findall(rest))
        yield name, {key: _typed(value, schemas.get(key, {})) for key, value in pairs}
    else:
        yield name, _JSON.decode(rest[rest.index("{") :])


def _typed(text: str, schema: Mapping[str, Any]) -> Any:
    """Between tags, only the schema tells the text "12" from the number."""
    types = str([one.get("type") for one in (schema, *schema.get("anyOf", ()))])
    if "string" not in types or ("null" in types and text in ("null", "None")):
        with contextlib.suppress(ValueError):
            return _JSON.decode({"True": "true", "False": "false", "None": "null"}.get(text, text))
    return text


class _JsonNames(ast.NodeTransformer):
    def visit_Name(self, node: ast.Name) -> ast.Constant:
        return ast.Constant({"true": True, "false": False, "null": None}[node.id])


def _python_calls(text: str) -> _Calls:
    """Read calls with keyword arguments, in a list or one in each line."""
    lines: list[Any] = ast.parse(text).body
    for call in (one for line in lines for one in getattr(line.value, "elts", [line.value])):
        values = {one.arg: ast.literal_eval(_JsonNames().visit(one.value)) for one in call.keywords}
        yield ast.unparse(call.func), None if call.args or None in values else values
