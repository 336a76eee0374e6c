"""Calls that the models' own templates write are read back, and what is not a whole call stays text."""

from __future__ import annotations

import importlib.util
import json
from functools import cache
from pathlib import Path

import jsonschema
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orchestrator.data.tokens.chat_template import ChatTemplate
from orchestrator.inference.gateway.answer_parts import AnswerParts
from orchestrator.inference.gateway.chat_formats import CALL_FORMATS, REASONING_FORMATS, ChatFormat
from orchestrator.inference.gateway.tool_calls import read_calls

FAMILIES = {
    "qwen3": ("<tool_call>", "<|im_end|>"),
    "qwen3_6": ("<tool_call>", "<|im_end|>"),
    "qwen3_coder_v2": ("<tool_call>", "<|im_end|>"),
    "glm4moe": ("<tool_call>", ""),
    "glm5": ("<tool_call>", ""),
    "gemma4_v5": ("<|tool_call>", "<|tool_response>"),
    "gptoss": (" to=functions.", "<|call|>"),
    "lfm2_2_5_v4": ("<|tool_call_start|>", "<|im_end|>"),
    "llama3_1": ('{"name"', "<|eot_id|>"),
    "mistral_medium_3_5": ("[TOOL_CALLS]", "</s>"),
    "olmo3_instruct": ("<function_calls>", "</s>"),
}
"""A template that trl ships -> how its call begins, and the token that ends the answer."""
QUESTION = {"role": "user", "content": "The question."}
TEXTS = st.sampled_from(["2024", "true", "1.5", "[1]", "{}", "", "</parameter>' #", "</arg_value>.", "</tool_call>"])
TEXTS |= st.text("ab é世😀\n\t'\"\\,:={}[]()<>", max_size=6)
SCALARS = (
    st.none() | st.booleans() | st.integers(-99, 10**20) | st.floats(allow_nan=False, allow_infinity=False) | TEXTS
)
NAMES = st.sampled_from(["a", "from", "dry-run", "b_2", "größe"])
VALUES = st.recursive(
    SCALARS, lambda one: st.lists(one, max_size=2) | st.dictionaries(NAMES, one, max_size=2), max_leaves=3
)
TYPES = {str: "string", bool: "boolean", int: "integer", float: "number", list: "array", dict: "object"}


@cache
def template_of(name):
    folder = Path(importlib.util.find_spec("trl").submodule_search_locations[0], "chat_templates")
    return ChatTemplate((folder / f"{name}.jinja").read_text(), {"bos_token": "<s>", "eos_token": "</s>"})


@st.composite
def calls(draw):
    """Return arguments and their schema, in which each type is stated in one of the usual ways."""
    values = draw(st.dictionaries(NAMES, VALUES, max_size=3))
    schema = {"type": "object", "properties": {}, "$defs": {}}
    for name, value in values.items():
        kind = TYPES.get(type(value), "null")
        own = draw(st.sampled_from([{"type": kind}, {"type": [kind]}, {"enum": [value]}, {"const": value}]))
        for number, way in enumerate(draw(st.lists(st.sampled_from(["$ref", "allOf", "anyOf", "oneOf"]), max_size=3))):
            if way == "$ref":
                schema["$defs"][f"{name}{number}"] = own
            own = {way: f"#/$defs/{name}{number}" if way == "$ref" else [own]}
        schema["properties"][name] = {"anyOf": [own, {"type": "null"}]} if draw(st.booleans()) else own
    return values, schema


def written(family, values):
    call = {"id": "abcdefghi", "type": "function", "function": {"name": "get-it", "arguments": values}}
    text = template_of(family).render([QUESTION, {"role": "assistant", "content": "", "tool_calls": [call]}])
    text = text.partition(QUESTION["content"])[2]
    beginning, end = FAMILIES[family]
    return text[text.index(beginning) :].rstrip().removesuffix(end)


@cache
def form_of(family):
    return ChatFormat.of(template_of(family))


def read(form, tools, pieces, *, is_cut=False):
    parser = AnswerParts(form, tools)
    parts = [*map(parser.add, pieces), parser.add("", is_last=True, is_cut=is_cut)]
    found = [(call.name, json.loads(call.arguments)) for one in parts for call in one.calls]
    return "".join(one.reasoning for one in parts), "".join(one.content for one in parts), found


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
@settings(max_examples=25, derandomize=True, deadline=None)
@given(calls())
def test_what_a_template_writes_is_read_back_and_no_cut_of_it_is_a_call(family, call):
    values, schema = call
    jsonschema.validate(values, schema)
    text = written(family, values)
    for pieces in (text, [text]):
        reasoning, content, found = read(form_of(family), {"get-it": schema}, pieces)
        assert (reasoning, content) == ("", "")
        assert json.dumps(found, sort_keys=True) == json.dumps([("get-it", values)], sort_keys=True)
    for length in range(len(text)):
        _, content, found = read(form_of(family), {"get-it": schema}, [text[:length]], is_cut=length % 2 == 0)
        assert not found
        assert content == text[:length] or family == "gptoss"


def qwen(**values):
    return f"<function=f>{''.join(f'<parameter={key}>{text}</parameter>' for key, text in values.items())}</function>"


@pytest.mark.parametrize(
    ("schema", "text", "value"),
    [
        ({"properties": {"v": {"$ref": "#/$defs/Y"}}, "$defs": {"Y": {"enum": ["2024"]}}}, "2024", "2024"),
        ({"$ref": "#/definitions/A", "definitions": {"A": {"properties": {"v": {"type": "string"}}}}}, "7", "7"),
        ({"anyOf": [{"properties": {"w": {}}}, {"properties": {"v": {"type": "string"}}}]}, "7", "7"),
        ({"additionalProperties": {"type": "string"}}, "true", "true"),
        ({"patternProperties": {"^v": {"type": "string"}}}, "7", "7"),
        ({"properties": {"v": {"anyOf": [{"enum": ["auto"]}, {"type": "integer"}]}}}, "7", 7),
        ({"properties": {"v": {"oneOf": [{"type": "string"}, {"type": "null"}]}}}, "12345", "12345"),
        ({"properties": {"v": {"allOf": [{"type": ["string", "integer"]}, {"type": "integer"}]}}}, "7", 7),
        ({"properties": {"v": {"type": ["string", "null"]}}}, "None", None),
        ({"properties": {"v": {"type": "string"}}}, "null", "null"),
        ({"properties": {"v": {"anyOf": [{"$ref": "#/properties/v"}, {"type": "string"}]}}}, "7", "7"),
        ({}, "[7]", [7]),
        ({}, "x = '</parameter>' # end", "x = '</parameter>' # end"),
    ],
)
def test_a_value_between_tags_gets_the_type_that_its_whole_schema_allows(schema, text, value):
    (call,) = read_calls(qwen(v=text), {"f": schema})
    assert call.arguments == json.dumps({"v": value})


TOOLS = {"f": {"properties": {"n": {"type": "integer"}}, "required": ["n"]}, "g": {}}


def test_arguments_are_found_under_their_other_names():
    assert read_calls('{"name": "f", "args": {"n": 1}}', TOOLS)[0].arguments == '{"n": 1}'
    assert read_calls('{"name": "g"}', TOOLS)[0].arguments == "{}"


@pytest.mark.parametrize(
    "text",
    [
        '{"name": "f"}',
        '{"name": "g", "n": 1}',
        '{"name": "g", "id": 1}',
        '{"name": "f", "arguments": {"n": 1}, "m": 2}',
        '{"name": "f", "arguments": {"n": 1, "n": 2}}',
        'f is not what I want, unlike {"n": 1}',
        "x = f(n=1)",
        "f(n=1) # or not",
        "f(n=1, n=2)",
        "f(n=1e999)",
        "g(a='x' 'y')",
        "call:f{n:1}}",
        qwen(n="many"),
        qwen(a="1<parameter=n>2"),
        qwen(n="1").replace("</function>", "and more</function>"),
        qwen(n="1").replace("<parameter", "first <parameter"),
        "f<arg_key>a</arg_key><arg_key>n</arg_key><arg_value>1</arg_value>",
    ],
)
def test_text_that_a_call_would_not_use_makes_it_none(text):
    whole = f"<tool_call>{text}</tool_call>"
    assert read(ChatFormat(True, CALL_FORMATS["<tool_call>"]), TOOLS, whole) == ("", whole, [])


@pytest.mark.parametrize(
    "text",
    [
        "<tool_call>g\n<arg_key>path</arg_key>\n<arg_value>/data</arg_value>",
        "<tool_call><function=g><parameter=text>As in <tool_call>g</tool_call>, and",
    ],
)
def test_a_call_without_its_closing_mark_stays_text_with_the_examples_in_it(text):
    assert read(ChatFormat(True, CALL_FORMATS["<tool_call>"]), TOOLS, text) == ("", text, [])


NEXT = "<|end|><|start|>assistant"
CALL = [("f", {"n": 1})]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('<|channel|>analysis to=functions.f<|message|>{"n": 1}', ("", "", CALL)),
        ('<|channel|>commentary to=functions.f <|constrain|>json<|message|>{"n": 1}<|call|>', ("", "", CALL)),
        (' to=functions.f<|channel|>analysis code<|message|>{"n": 1}', ("", "", CALL)),
        (f'<|channel|>commentary<|message|>Wait.{NEXT} to=functions.f<|message|>{{"n": 1}}', ("", "Wait.", CALL)),
        (f"<|channel|>analysis<|message|>A{NEXT}<|channel|>analysis<|message|>B{NEXT}<|chan", ("A\n\nB", "", [])),
        (f"<|channel|>analysis<|message|>A{NEXT}<|channel|>comm", ("A", "", [])),
        ("<|channel|>final <|constrain|>json<|message|>{}<|return|>", ("", "{}", [])),
        ('<|channel|>commentary to=functions.other<|message|>{"n": 1}', ("", '{"n": 1}', [])),
        ("<|channel|>final<|message|>Set to=functions.g {}", ("", "Set to=functions.g {}", [])),
        ("to=5 is wrong", ("", "to=5 is wrong", [])),
    ],
)
def test_no_header_of_gpt_oss_reaches_the_client(text, expected):
    form = ChatFormat(True, CALL_FORMATS["<|channel|>"], REASONING_FORMATS["<|channel|>"])
    assert read(form, TOOLS, text) == read(form, TOOLS, [text]) == expected
