"""Each family's way to write reasoning and calls is read, wherever the borders of tokens fall."""

from __future__ import annotations

import json

import pytest

from orchestrator.inference.gateway.answer_parts import AnswerParts
from orchestrator.inference.gateway.bodies import ChatBody, read_body
from orchestrator.inference.gateway.chat_formats import CALL_FORMATS, REASONING_FORMATS, ChatFormat
from orchestrator.inference.gateway.schemas import grammar_of
from sharding.generation.grammars import Constraint, grammar_tokenizer
from tests.orchestrator.inference.gateway.support import marked_vocabulary

SCHEMA, VALUES = {"properties": {"a": {"type": "string"}, "b": {"type": "array"}}}, '{"a": "1", "b": [true]}'
CALL = f'{{"name": "f", "arguments": {VALUES}}}'


def read(family, text):
    form, found = ChatFormat(True, CALL_FORMATS[family], REASONING_FORMATS.get(family, REASONING_FORMATS["think>"])), []
    for pieces in (text, [text]):
        parser = AnswerParts(form, {"f": SCHEMA})
        parts = [*map(parser.add, pieces), parser.add("", is_last=True)]
        calls = [call.arguments for one in parts for call in one.calls]
        found.append(("".join(one.reasoning for one in parts), "".join(one.content for one in parts), calls))
    assert found[0] == found[1]
    return found[0]


@pytest.mark.parametrize(
    ("family", "text"),
    [
        ("<tool_call>", f"<tool_call>\n{CALL}\n</tool_call>\n"),
        (
            "<tool_call>",
            "<tool_call>\n<function=f>\n<parameter=a>\n1\n</parameter><parameter=b>[true]</parameter>"
            "</function></tool_call>",
        ),
        (
            "<tool_call>",
            "<tool_call>f\n<arg_key>a</arg_key><arg_value>1</arg_value>"
            "<arg_key>b</arg_key><arg_value>[true]</arg_value></tool_call>",
        ),
        ("[TOOL_CALLS]", f"[TOOL_CALLS] [{CALL}]"),
        ("[ARGS]", f"[TOOL_CALLS]f[ARGS]{VALUES}"),
        ("<|channel|>", f"<|channel|>commentary to=functions.f json<|message|>{VALUES}"),
        ("<|tool_call>", '<|tool_call>call:f{a:<|"|>1<|"|>,b:[true]}<tool_call|>'),
        ("<function_calls>", '<function_calls>f(a="1", b=[true])</function_calls>'),
        ("ipython", CALL.replace("arguments", "parameters")),
    ],
)
def test_calls_are_read(family, text):
    assert read(family, text * 2) == ("", "", [VALUES] * 2)


@pytest.mark.parametrize("family", ["<tool_call>", "ipython"])
@pytest.mark.parametrize(
    "text", [" a <tool <think> \n", ' {"a": 1}', f"So: <tool_call>{CALL[:-4]}", "<tool_call>g()</tool_call> <", "<thi"]
)
def test_what_is_no_call_stays_text(family, text):
    assert read(family, text) == ("", text, [])


def test_a_mark_within_an_argument_or_the_reasoning_is_text():
    text = f"<think> <tool_call>? </think> <tool_call>{CALL.replace('1', '</tool_call>')}</tool_call>"
    assert read("<tool_call>", text) == ("<tool_call>?", "", [VALUES.replace("1", "</tool_call>")])
    text = "<|channel|>analysis<|message|>Hm<|end|><|start|>assistant<|channel|>final<|message|>Yes"
    assert read("<|channel|>", text) == ("Hm", "Yes", [])


@pytest.mark.parametrize(
    ("text", "is_allowed"),
    [
        ("Hello", True),
        (f"<think>Hm</think>\n\n<tool_call>\n{CALL}\n</tool_call>", True),
        (f"<tool_call>\n{CALL.replace('[true]', '5')}\n</tool_call>", False),
        ("<think>Hm", False),
    ],
)
def test_a_strict_tool_leaves_the_model_free_to_reason_and_to_answer_in_text(text, is_allowed):
    tool, vocabulary = {"function": {"name": "f", "parameters": SCHEMA, "strict": True}}, marked_vocabulary()
    body = read_body(ChatBody, json.dumps({"messages": [{"role": "user", "content": ""}], "tools": [tool]}).encode())
    constraint = Constraint(grammar_tokenizer(vocabulary.pack()), grammar_of(body, vocabulary), 272)
    masks = constraint.allowed([], ids := vocabulary.tokenizer.encode(text))
    assert (len(masks) > len(ids) and masks[-1][256]) == is_allowed
