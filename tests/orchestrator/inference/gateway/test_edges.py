"""Stop strings, schemas and limits at their edges, as a client sees them."""

from __future__ import annotations

import json
from dataclasses import replace

import openai
import pytest

from actors.inference.serving.requests import Finish, Update
from orchestrator.inference.gateway.answers import pieces_of, requests_of
from orchestrator.inference.gateway.bodies import ChatBody, CompletionBody, read_body
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.logprobs import chat_logprobs
from orchestrator.inference.gateway.schemas import grammar_of
from sharding.generation import grammars
from sharding.generation.grammars import Constraint, Grammars, grammar_tokenizer
from sharding.sampling.rule import Score
from tests.orchestrator.inference.gateway.support import Stages, marked_vocabulary, serving
from tests.orchestrator.inference.gateway.test_written_calls import FAMILIES, template_of

VOCABULARY = marked_vocabulary()
TOKENIZER = grammar_tokenizer(VOCABULARY.pack())
HELLO = [{"role": "user", "content": "Hello"}]
TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {"type": "object", "properties": {}}}}]
CALL = '<tool_call>{"name": "f", "arguments": {}}</tool_call>'
LEGS = {"type": "object", "properties": {"legs": {"type": "integer"}}, "required": ["legs"]}


def body_of(**fields):
    given = fields if "prompt" in fields else {"messages": HELLO} | fields
    return read_body(CompletionBody if "prompt" in fields else ChatBody, json.dumps(given).encode())


def pieces(stages, **fields):
    body = body_of(**fields)

    async def gathered():
        return [one async for one in pieces_of(stages, VOCABULARY, body, requests_of(body, VOCABULARY, 9999, ""))]

    with pytest.raises(StopIteration) as ended:  # these stages never wait
        gathered().send(None)
    return ended.value.value


def answer(text, **fields):
    found = pieces(Stages(text, encode=VOCABULARY.tokenizer.encode), **fields)
    texts = ("".join(getattr(one, name) for one in found) for name in ("reasoning", "text"))
    return (*texts, sum(len(one.calls) for one in found), found[-1].finish)


@pytest.mark.parametrize(
    ("text", "fields", "expected"),
    [
        ("<think>A Question: easy.</think>Four.", {"stop": ["Question:"]}, ("A Question: easy.", "Four.", 0, "stop")),
        ("<think>a</think>\n\nFour.\n\nFive.", {"stop": ["\n\n"]}, ("a", "Four.", 0, "stop")),
        ("<think>a</think>Four.", {"stop": ["</think>"]}, ("a", "", 0, "stop")),
        ("<think>a<|end|>b</think>Four.<|end|>user more", {"stop": ["<|end|>"]}, ("ab", "Four.", 0, "stop")),
        ("A<|end|>B<|end|>user more", {"stop": ["<|end|>user"]}, ("", "AB", 0, "stop")),
        ("Four.<|end|>more", {"stop": "<|end|>", "prompt": "a"}, ("", "Four.", 0, "stop")),
        (f"Four.{CALL}", {"stop": "<tool_call>", "tools": TOOLS}, ("", "Four.", 0, "stop")),
        (f"{CALL} more", {"stop": "</tool_call>", "tools": TOOLS}, ("", "", 1, "tool_calls")),
        (CALL, {"stop": "arguments", "tools": TOOLS}, ("", CALL.partition("arguments")[0], 0, "stop")),
        (CALL, {"max_tokens": 31, "tools": TOOLS}, ("", CALL.removesuffix("</tool_call>"), 0, "length")),
    ],
)
def test_stop_strings_act_on_the_answer_and_the_reason_for_the_end_is_true(text, fields, expected):
    assert answer(text, **fields) == expected


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_what_the_gateway_returns_can_be_sent_back(family):
    vocabulary = marked_vocabulary(template_of(family).source)
    calls = [{"id": name * 9, "function": {"name": "f", "arguments": f'{{"n": "{name}-sent"}}'}} for name in "ab"]
    results = [{"role": "tool", "tool_call_id": name * 9, "content": f"{name}-result"} for name in "ba"]
    said = {"role": "assistant", "content": "I look.", "reasoning_content": "Hm."}
    for turns in ([said | {"tool_calls": calls}, *results], [said | {"content": ""}, *HELLO]):
        (request,) = requests_of(body_of(messages=HELLO + turns, tools=TOOLS), vocabulary, 99999, "")
        prompt = vocabulary.tokenizer.decode(request.prompt)
        assert len(turns) == 2 or all(one in prompt for one in ("a-sent", "b-sent", "a-result", "b-result"))


def is_allowed(grammar, text):
    masks = Constraint(TOKENIZER, grammar, 272).allowed(VOCABULARY.tokenizer.encode(text), ())
    return bool(masks and masks[0][256])


@pytest.mark.parametrize(
    ("fields", "wanted"),
    [
        ({"json_schema": LEGS}, '{"legs": 8}'),
        ({"tools": TOOLS, "tool_choice": "required"}, CALL.replace(">{", ">\n{").replace("}<", "}\n<")),
    ],
)
@pytest.mark.parametrize("beginning", ["Spiders have", "<b>Spiders", "<think>Hm", "\n<think>Hm"])
def test_under_a_schema_a_model_reasons_only_if_it_would_have_without(fields, wanted, beginning):
    stages = Stages(beginning, encode=VOCABULARY.tokenizer.encode)
    pieces(stages, **fields)
    reasons = "<think>" in beginning
    assert is_allowed(stages.asked[-1].grammar, f"<think>Hm</think>{wanted}") == reasons
    assert is_allowed(stages.asked[-1].grammar, wanted) != reasons
    pieces(stages, **fields, chat_template_kwargs={"enable_thinking": True})
    assert is_allowed(stages.asked[-1].grammar, f"Hm</think>{wanted}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wanted", "text"),
    [
        ({"choice": [f"item {number}" for number in range(2500)]}, "item 2499"),
        ({"choice": ["", "a"]}, ""),
        ({"json": {"type": "object", "properties": {f"p{number}": {} for number in range(700)}}}, '{"p699": 1}'),
    ],
)
def test_the_last_stage_follows_what_the_gateway_accepts(wanted, text):
    for kind in ({}, {"prompt": "a"}):
        assert is_allowed(grammar_of(body_of(structured_outputs=wanted, **kind), VOCABULARY), text)


@pytest.mark.parametrize("levels", [12, 16, 40])
def test_definitions_that_double_at_each_level_are_refused_with_a_number(levels):
    def using(number):
        return {"allOf": [{"$ref": f"#/$defs/d{number}"}, {"type": "object"}]}

    parts = {f"d{at}": {"properties": {"a": using(at + 1), "b": using(at + 1)}} for at in range(levels)}
    with pytest.raises(ApiError, match="50,000"):
        grammar_of(body_of(json_schema={"$defs": parts | {f"d{levels}": {}}, **using(0)}), VOCABULARY)


def test_a_grammar_is_compiled_once_and_each_answer_has_its_own_place_in_it(monkeypatch):
    compiled = []
    compile_ = grammars.LLMatcher
    monkeypatch.setattr(grammars, "LLMatcher", lambda *given, **named: compiled.append(1) or compile_(*given, **named))
    shared = Grammars(TOKENIZER)
    first, second = (Constraint(shared, b'start: "ab"', 272) for _ in range(2))
    assert first.allowed([97], ())[0][98] and second.allowed([], ())[0][97]
    assert len(compiled) == 1


@pytest.mark.filterwarnings("ignore:deprecated$")
def test_a_request_that_can_never_succeed_is_not_told_to_try_again(tmp_path):
    with serving(tmp_path, max_requests=8) as served, served.client() as client:
        assert len(client.completions.create(model="", prompt="a", n=8).choices) == 8
        for asked in ({"prompt": "a", "n": 9}, {"prompt": ["a"] * 9}):
            with pytest.raises(openai.BadRequestError, match=r"9 answers.* 8 at most"):
                client.completions.create(model="", **asked)


def test_an_error_names_the_field_that_the_client_has_sent():
    deep = json.loads('{"a":' * 99 + "1" + "}" * 99)
    for name, value in (("response_format", {"type": "json_schema", "schema": deep}), ("repeat_penalty", -1)):
        with pytest.raises(ApiError, match=f"^`{name}` ") as refused:
            body_of(**{name: value})
        assert refused.value.param == name


def test_the_bytes_of_scored_tokens_make_up_a_character():
    class Scoring(Stages):
        async def generate(self, request):
            ids = tuple("a世".encode())
            yield replace(Update(ids, (), 0, Finish.STOP), scores=tuple(Score(-1, True, ((one, -1),)) for one in ids))

    content = chat_logprobs(pieces(Scoring(), logprobs=True, top_logprobs=1)[0].scored)["content"]
    assert bytes(byte for one in content for byte in one["bytes"]).decode() == "a世"
    assert [one["top_logprobs"][0]["bytes"] for one in content] == [one["bytes"] for one in content]
