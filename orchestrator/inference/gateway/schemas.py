"""Writes the grammar that an answer must match, in llguidance's variant of Lark. The last stage enforces it."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from llguidance import LLMatcher

from actors.inference.serving.requests import MAX_GRAMMAR
from orchestrator.inference.gateway.argument_types import referred
from orchestrator.inference.gateway.bodies import Body, ChatBody, Function
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.vocabulary import Vocabulary
from sharding.generation.grammars import MAX_SYMBOLS, parser_limits

MAX_REFERENCES = 256
"""`$ref`s in the schemas of one request. The library follows them by recursion."""
MAX_PARTS = 50_000
"""The most parts of the schemas of one request, as `_written_size` counts them."""
_LAYOUT = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
"""If it may, a small model can write spaces until `max_tokens`."""
_SIMPLE_OBJECT = {"type", "properties", "required", "title", "description", "$defs", "$schema"}
_ANY = "(?s:.*)"
_MAY_REASON = "start: reasoning? "


def grammar_of(body: Body, vocabulary: Vocabulary, *, is_reasoning: bool = False) -> bytes:
    """Return the grammar of a request's answer, or nothing if any text will do. Raises ApiError.

    is_reasoning: whether the prompt has opened the model's reasoning, which is always free text.
    """
    answer = _answer_rule(body)
    field = body.constraint_field if answer else "tools"
    rules = ["start: answer", f"answer: {answer}"] if answer else []
    if isinstance(body, ChatBody):
        rules = _chat_rules(body, vocabulary, answer, is_reasoning)
    if not (grammar := "\n".join(rules).encode(errors="replace")):
        return b""
    if len(grammar) > MAX_GRAMMAR or grammar.count(b'"$ref"') > MAX_REFERENCES:
        text = (
            f"The schemas that an answer must follow may have {MAX_GRAMMAR >> 10} KiB and {MAX_REFERENCES} references."
        )
        raise ApiError(text, param=field)
    if why := _why_refused(body, grammar, vocabulary):
        raise ApiError(f"An answer cannot be made to follow `{field}`: {why}.", param=field)
    return grammar


def _why_refused(body: Body, grammar: bytes, vocabulary: Vocabulary) -> str:
    tools = body.callable_tools(has_tools=vocabulary.form.has_tools) if isinstance(body, ChatBody) else []
    schemas = [body.structured_outputs.json_schema or {}, *({"type": "object", **tool.parameters} for tool in tools)]
    too_large = f"with its references written out, it has more than {MAX_PARTS:,} parts"
    if sum(map(_written_size, schemas)) > MAX_PARTS:
        return too_large
    is_wrong, said = LLMatcher.validate_grammar_with_warnings(grammar.decode(), limits=parser_limits())
    if not is_wrong:
        return ""
    why = re.sub(r"^at \d+\(\d+\): ", "", said[0].strip().splitlines()[0])[:200].rstrip(".:")
    if "number of symbols" in why:
        return f"its grammar has more than {MAX_SYMBOLS:,} symbols"
    return too_large if "schema too large" in why else why


def pushes_into_reasoning(body: Body, grammar: bytes) -> bool:
    """Whether the grammar leaves so few other beginnings that a model which would not reason may open its reasoning."""
    is_narrow = bool(body.structured_outputs.model_fields_set) or (isinstance(body, ChatBody) and body.must_call)
    return is_narrow and grammar.startswith(_MAY_REASON.encode())


def with_reasoning(grammar: bytes, *, reasons: bool) -> bytes:
    """Return such a grammar with the choice made."""
    return grammar.replace(_MAY_REASON.encode(), b"start: reasoning " if reasons else b"start: ", 1)


def _answer_rule(body: Body) -> str:
    wanted = body.structured_outputs
    if wanted.regex is not None:
        return _regex(wanted.regex)
    if wanted.choice is not None:
        # As one terminal, they are one item for the parser.
        return "CHOICE\nCHOICE: " + " | ".join(json.dumps(one, ensure_ascii=False) for one in wanted.choice)
    return "" if wanted.json_schema is None else _json(wanted.json_schema)


def _regex(pattern: str) -> str:
    escapes = {"/": r"\/", "\n": r"\n", "\\\n": r"\n"}
    return "/(?:" + re.sub(r"(?s)\\.|[/\n]", lambda one: escapes.get(one[0], one[0]), pattern) + ")/"


def _json(schema: Mapping[str, Any], *, is_strict: bool = True) -> str:
    """An object that lists its properties gets no others: a model that may invent some seldom stops."""
    listed = schema.get("properties")
    required = schema.get("required", [])
    is_simple = schema.keys() <= _SIMPLE_OBJECT and isinstance(listed, dict) and isinstance(required, list)
    closed = {"additionalProperties": False} if is_simple and {*map(str, required)} <= {*schema["properties"]} else {}
    return "%json " + json.dumps({**schema, **closed, "x-guidance": _LAYOUT | {"lenient": not is_strict}})


def _chat_rules(body: ChatBody, vocabulary: Vocabulary, answer: str, is_reasoning: bool) -> list[str]:
    form = vocabulary.form
    tools = body.callable_tools(has_tools=form.has_tools)
    reasoning = form.reasoning
    if not (answer or body.must_call or any(tool.strict for tool in tools)):
        return []
    if body.continue_final_message:
        raise ApiError("A message that is continued cannot follow a schema.", param="continue_final_message")
    rules = [r"SPACE: /[ \n]{1,2}/"]
    choices = []
    if tools:
        rules += ["call: " + " | ".join(f"call_{number}" for number in range(len(tools)))]
        rules += [_call_rules(number, tool, vocabulary) for number, tool in enumerate(tools)]
        is_parallel = body.parallel_tool_calls and form.calls.closer and isinstance(body.tool_choice, str)
        choices.append('call ("\\n" call)*' if is_parallel else "call")
    if not body.must_call:
        begins_call = _ANY + _escaped(form.calls.openers[-1]) if form.calls.openers else r"\s*\{"
        rules += [f"answer: {answer or 'TEXT'}", f"TEXT: /(?s:.+)/ & ~{_regex(begins_call + _ANY)}"]
        choices.append(f"{_literal(reasoning.before_answer, vocabulary) if reasoning else ''} answer")
        if tools and not answer and any(mark in vocabulary.mark_ids for mark in form.calls.openers[:1]):
            choices.append(f"answer {choices[0]}")  # many models say what they are about to do
    start = "start: "
    if reasoning is not None:
        closer = _literal(reasoning.closer, vocabulary)
        is_token = closer.startswith("<")
        rules.append(f"thought: /{_ANY}/ {closer}" if is_token else f"thought[lazy]: /{_ANY}/ {closer}")
        space = "SPACE?" if answer or body.must_call else ""  # free text can begin with it, too
        opener = "" if is_reasoning else f"{space} {_literal(reasoning.opener, vocabulary)}"
        rules.append(f"reasoning: {opener} thought SPACE?")
        start = "start: reasoning " if is_reasoning else _MAY_REASON
    return [f"{start}({' | '.join(choices)})", *rules]


def _call_rules(number: int, tool: Function, vocabulary: Vocabulary) -> str:
    calls = vocabulary.form.calls
    before, after = ("".join(calls.openers[:1]) + calls.forced + calls.closer).split("JSON")
    before = _literal(before.replace("NAME", tool.name), vocabulary)
    after = _literal(after, vocabulary)
    arguments = _json({"type": "object", **(tool.parameters or {"properties": {}})}, is_strict=tool.strict)
    return f"call_{number}: {before} arguments_{number} {after}\narguments_{number}: {arguments}"


def _literal(text: str, vocabulary: Vocabulary) -> str:
    """A mark that is a token of its own must be named by its id."""
    tokens = vocabulary.mark_ids
    parts = filter(None, re.split(f"({'|'.join(map(re.escape, tokens)) or '(?!)'})", text))
    return " ".join(f"<[{tokens[part]}]>" if part in tokens else json.dumps(part) for part in parts)


def _escaped(text: str) -> str:
    return re.sub(r"[|\[\].]", r"\\\g<0>", text)


# Counts the parts of a JSON schema as llguidance would write them out, without doing that.
#
# The library copies what a reference names wherever it must intersect two schemas, and checks its own limits only
# afterwards. A few kilobytes of definitions that each use the next one twice would take gigabytes.

_ANNOTATIONS = frozenset(
    ("title", "description", "default", "examples", "deprecated", "discriminator", "$comment", "$schema", "$id")
)
_DEFINITIONS = ("$defs", "definitions")
_COMBINED = frozenset(("$ref", "allOf", "anyOf", "oneOf"))


def _written_size(schema: Mapping[str, Any]) -> int:
    """Return an upper bound for the number of objects in a schema whose intersected references are written out."""
    names = {f"#{one['$anchor']}": one for one in _objects(schema) if "$anchor" in one}
    names |= {str(one["$id"]): one for one in _objects(schema) if "$id" in one}
    known: dict[tuple[int, bool], int] = {}

    def size(part: object, is_copied: bool) -> int:
        if not isinstance(part, Mapping):
            return sum(size(one, is_copied) for one in part) if isinstance(part, list) else 0
        key = (id(part), is_copied)
        if key not in known:
            known[key] = 1  # where a schema refers to itself
            copies = is_copied or _is_intersection(part)
            total = 1 + sum(size(one, copies and name not in _DEFINITIONS) for name, one in part.items())
            if copies and isinstance(reference := part.get("$ref"), str):
                base, mark, pointer = reference.partition("#")
                total += size(names.get(reference) or referred(names.get(base, schema), mark + pointer), True)
            known[key] = total
        return known[key]

    return size(schema, False)


def _is_intersection(schema: Mapping[str, Any]) -> bool:
    keys = schema.keys() - _ANNOTATIONS - set(_DEFINITIONS)
    has_several = isinstance(schema.get("allOf"), list) and len(schema["allOf"]) > 1
    return has_several or (len(keys) > 1 and not _COMBINED.isdisjoint(keys))


def _objects(part: object) -> list[Mapping[str, Any]]:
    if isinstance(part, Mapping):
        return [part, *_objects(list(part.values()))]
    return [found for one in part for found in _objects(one)] if isinstance(part, list) else []
