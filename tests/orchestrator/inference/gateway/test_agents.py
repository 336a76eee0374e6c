"""What agents such as Codex send: tools of other kinds, and messages in orders that templates do not expect."""

from __future__ import annotations

import importlib.util
import json
from functools import cache
from pathlib import Path

import openai
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orchestrator.inference.gateway.bodies import ChatBody, read_body
from orchestrator.inference.gateway.conversations import conversation_ids
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.responses import ResponsesBody
from tests.orchestrator.inference.gateway.support import marked_vocabulary, serving
from tests.orchestrator.inference.gateway.test_written_calls import FAMILIES

TEMPLATES = [
    *FAMILIES,
    *["qwen3_5_think", "qwen3_8", "gemma", "gemma3", "mistral", "mistral_v3", "deepseek_r1_distill", "phi3", "smollm2"],
]
"""trl ships them."""
LOOK = {"name": "look", "description": "Looks.", "parameters": {"type": "object", "properties": {}}}
OTHERS = [{"type": "web_search", "external_web_access": False}, {"type": "custom", "name": "apply_patch"}]


@cache
def vocabulary_of(name):
    folder = Path(importlib.util.find_spec("trl").submodule_search_locations[0], "chat_templates")
    return marked_vocabulary("{% set bos_token, eos_token = '<s>', '</s>' %}" + (folder / f"{name}.jinja").read_text())


def prompt_of(vocabulary, kind=ChatBody, **body):
    ids = conversation_ids(read_body(kind, json.dumps(body).encode()), vocabulary, 100_000)
    return vocabulary.tokenizer.decode(ids, special=True)


def turns(*roles):
    return [{"role": role, "content": f"Words {number} of {role}."} for number, role in enumerate(roles)]


@pytest.mark.parametrize("name", TEMPLATES)
@pytest.mark.parametrize(
    "roles",
    [
        "system system user",
        "system developer user user",
        "system assistant user assistant assistant developer user",
    ],
)
def test_messages_are_joined_so_that_each_is_in_the_prompt_once(name, roles):
    messages = turns(*roles.split())
    prompt = prompt_of(vocabulary_of(name), messages=messages)
    assert [prompt.count(one["content"]) for one in messages] == [1] * len(messages)


@pytest.mark.parametrize("name", ["gptoss", "qwen3_8", "deepseek_r1_distill"])
def test_instructions_and_a_developers_message_both_arrive(name):
    prompt = prompt_of(vocabulary_of(name), ResponsesBody, instructions="Be brief.", input=turns("developer", "user"))
    assert "Be brief.\n\nWords 0 of developer." in prompt


def test_a_template_that_takes_the_messages_gets_them_unchanged():
    messages = turns("system", "system", "user", "user")
    vocabulary = vocabulary_of("smollm2")
    expected = vocabulary.tokenizer.template.render(messages, add_generation_prompt=True)
    assert prompt_of(vocabulary, messages=messages) == expected


def test_a_message_that_the_template_always_drops_is_named_and_a_refusal_keeps_its_reason():
    with pytest.raises(ApiError, match=r"leave the text of `messages\[0\]` out"):
        prompt_of(marked_vocabulary("{{ messages[-1].content }}"), messages=turns("user", "assistant", "user"))
    with pytest.raises(ApiError, match="only Sundays"):
        prompt_of(marked_vocabulary("{{ raise_exception('only Sundays') }}"), messages=turns("user"))


@st.composite
def conversations(draw):
    messages = turns(
        *draw(st.lists(st.sampled_from(["system", "developer", "user", "assistant", "tool"]), min_size=1, max_size=7))
    )
    for one in messages:
        if one["role"] == "assistant":
            one["tool_calls"] = [
                {"id": f"call0000{n}", "function": {"name": "look"}} for n in range(draw(st.integers(0, 2)))
            ]
            one["reasoning_content"] = draw(st.sampled_from(["", "Hm."]))
        one |= {"tool_call_id": "call00000"} if one["role"] == "tool" else {}
        one["content"] *= draw(st.sampled_from([1, 1, 1, 0]))
    return messages


@pytest.mark.slow
@settings(max_examples=60, derandomize=True, deadline=None)
@given(conversations(), st.booleans())
def test_every_text_is_in_the_prompt_of_every_template_or_the_request_is_refused(messages, has_tools):
    refused = set()
    for name in TEMPLATES:
        try:
            prompt = prompt_of(vocabulary_of(name), messages=messages, tools=[{"function": LOOK}] * has_tools)
        except ApiError:
            refused.add(name)
        else:
            assert [one for one in messages if one["content"] not in prompt] == [], name
    assert len(refused) < len(TEMPLATES) / 2


@pytest.mark.connected
def test_a_namespaces_functions_are_offered_and_called_and_other_tools_are_passed_over(tmp_path):
    vocabulary = marked_vocabulary()
    namespace = {
        "type": "namespace",
        "name": "agents",
        "description": "",
        "tools": [{"type": "function", **LOOK}, OTHERS[1]],
    }
    tools = [{"type": "function", **LOOK}, namespace, *OTHERS]
    with serving(tmp_path, vocabulary=vocabulary) as served, served.client() as client:

        def last_prompt():
            return vocabulary.tokenizer.decode(served.stages.asked[-1].prompt, special=True)

        served.stages.encode = lambda text: vocabulary.tokenizer.encode_with_offsets(text)[0]
        served.stages.text = '<tool_call>{"name": "agents__look", "arguments": {}}</tool_call>'
        response = client.responses.create(model="our/model", input="Look.", tools=tools)
        (call,) = response.output
        assert (call.name, call.namespace) == ("look", "agents")
        assert [one.type for one in response.tools] == ["function", "namespace"]
        assert '"look"' in last_prompt() and "apply_patch" not in last_prompt()

        result = {"type": "function_call_output", "call_id": call.call_id, "output": "A hat."}
        client.responses.create(model="our/model", input=[*turns("user"), call, result], tools=tools)
        assert last_prompt().count('"agents__look"') == 2

        client.chat.completions.create(model="our/model", messages=turns("user"), tools=OTHERS)
        with pytest.raises(openai.BadRequestError, match="tool_choice"):
            client.responses.create(model="our/model", input="Look.", tools=OTHERS, tool_choice="required")
