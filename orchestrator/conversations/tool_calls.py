"""Gives calls of tools, and the descriptions of tools, the one form that chat templates expect.

That is the form of transformers: `{"type": "function", "function": {"name": ..., "arguments": {...}}}`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from orchestrator.data.rows.empty_values import ARGUMENT_KEYS, SCHEMA_KEYS, without_nulls
from orchestrator.data.rows.printed_values import parsed


def calls_in(value: object) -> list[dict[str, Any]]:
    """Return the calls of one call or a list of calls. Raises ValueError, which says what one of them lacks."""
    found = parsed(value)
    return [_call(parsed(one)) for one in (found if isinstance(found, list) else [found])]


def _call(given: object) -> dict[str, Any]:
    function = parsed(given.get("function") or given) if isinstance(given, Mapping) else None
    if not (isinstance(given, Mapping) and isinstance(function, Mapping) and isinstance(function.get("name"), str)):
        raise ValueError("a call of a tool without a 'name'")
    if given.keys() == {"name"}:
        return dict(given)
    arguments: object = next(
        (function[key] for key in ARGUMENT_KEYS if function.get(key) not in (None, "", "null")), {}
    )
    arguments = parsed(parsed(arguments, '{"'))  # some programs encode them twice
    if not isinstance(arguments, Mapping):
        raise ValueError("a call of a tool whose arguments are no JSON object")
    id = {"id": given["id"]} if given.get("id") is not None else {}
    return id | {"type": "function", "function": {"name": function["name"], "arguments": dict(arguments)}}


def described_tool(given: object) -> Any:
    """Return the description of a function in the one form. Anything else stays as it is."""
    given = parsed(given)
    function = parsed(given.get("function") or given) if isinstance(given, Mapping) else None
    if not isinstance(function, Mapping) or "name" not in function or given == {"name": function["name"]}:
        return given
    kept = {key: one for key, one in function.items() if one is not None and key != "type"}
    plain = {"parameters" if key in SCHEMA_KEYS else key: one for key, one in kept.items()}
    if isinstance(schema := parsed(plain.get("parameters")), Mapping):
        plain["parameters"] = without_nulls(schema, keep=("default", "const"))
    return {"type": "function", "function": plain}


def drop_undeclared_nulls(calls: list[dict[str, Any]], tools: list[Any]) -> None:
    """Remove null arguments that their tool does not have. JSON that was made from Parquet has such."""
    functions = [one["function"] for one in tools if isinstance(one, Mapping) and isinstance(one.get("function"), dict)]
    for call in (one["function"] for one in calls if "function" in one):
        schema = next((one.get("parameters") for one in functions if one.get("name") == call["name"]), None)
        if isinstance(schema, Mapping) and isinstance(known := schema.get("properties"), Mapping):
            call["arguments"] = {key: one for key, one in call["arguments"].items() if one is not None or key in known}
