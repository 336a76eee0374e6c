"""Tools, schemas, reasoning and scores, as the official client and LangChain use them.

Where a test needs a certain answer, the stages write a given text. Elsewhere they are real, with a random model: only
the grammar can make that write JSON.
"""

from __future__ import annotations

import datetime
import json
from typing import Literal

import openai
import pydantic
import pytest
import torch
from langchain_core.exceptions import ContextOverflowError
from langchain_openai import ChatOpenAI, OpenAI

from actors.inference.serving.grants import ScoreRules
from orchestrator.artifacts.export.generation import TextModel
from orchestrator.cli.parser import parse_arguments
from orchestrator.inference.commands.generate import writer_options
from orchestrator.inference.gateway.vocabulary import Vocabulary, sampling_defaults
from sharding.config import ModelConfig
from sharding.generation.grammars import Constraint, grammar_tokenizer
from sharding.model.sampling import Sampling
from sharding.model.stage import build_stage
from sharding.plan.partition import whole_stage
from tests.actors.inference.serving.engine_world import EngineWorld
from tests.orchestrator.inference.gateway.support import CONTEXT, TEMPLATE, Stages, marked_vocabulary, serving
from tests.sharding.generation.pipeline import serving_engines

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:deprecated$", "ignore:Pydantic serializer")]
MODEL = ModelConfig(vocab_size=272, hidden_size=16, num_layers=2, num_heads=2, num_kv_heads=1, intermediate_size=16)
NAME, VOCABULARY = "our/model", marked_vocabulary(top_k=20, temperature=0.6)
CHAT = {"model": NAME, "messages": [{"role": "user", "content": "Hello"}]}
CALL = '<tool_call>\n{"name": "Weather", "arguments": {"city": "Köln", "is_hot": true}}\n</tool_call>'


class Weather(pydantic.BaseModel):
    """Looks the weather up."""

    city: Literal["Köln", "Oslo"]
    is_hot: bool


TOOLS, ARGUMENTS = [openai.pydantic_function_tool(Weather)], {"city": "Köln", "is_hot": True}


@pytest.fixture
def stages():
    return Stages(f"<think>\nHm.\n</think>\n\nI look.\n{CALL}\n{CALL}", encode=VOCABULARY.tokenizer.encode)


@pytest.fixture
def scripted(tmp_path, stages):
    copy = Vocabulary.unpack(VOCABULARY.pack())  # as a guest has it
    with serving(tmp_path, stages=stages, vocabulary=copy, max_requests=64) as served, served.client() as client:
        yield client


@pytest.fixture(params=[TEMPLATE.replace("<think>", ""), ""], ids=["template with tools", "without"])
def vocabulary(request):
    return marked_vocabulary(request.param)


@pytest.fixture
def real(tmp_path, vocabulary):
    world = EngineWorld(serving_engines(MODEL, 2), vocabulary, scores=ScoreRules(is_head_public=True))
    with serving(tmp_path, stages=world, vocabulary=vocabulary) as served, served.client() as client:
        yield client


def langchain(client, kind=ChatOpenAI):
    return kind(model=NAME, base_url=str(client.base_url), api_key="none", http_client=client._client, seed=1)


def last_prompt(stages):
    return VOCABULARY.tokenizer.decode(stages.asked[-1].prompt, special=True)


def test_calls_and_reasoning_come_apart_from_the_text_and_results_go_back(scripted, stages):
    with scripted.chat.completions.stream(**CHAT, tools=TOOLS) as stream:
        replies = [stream.get_final_completion(), scripted.chat.completions.create(**CHAT, tools=TOOLS)]
    for (choice,) in (reply.choices for reply in replies):
        message = choice.message
        assert (choice.finish_reason, message.reasoning_content, message.content) == ("tool_calls", "Hm.", "I look.")
        assert [json.loads(call.function.arguments) for call in message.tool_calls] == [ARGUMENTS] * 2
    result = {"role": "tool", "tool_call_id": message.tool_calls[0].id, "content": "9<|end|>"}
    messages = [*CHAT["messages"], message, result]
    reply = scripted.chat.completions.create(model=NAME, messages=messages, tools=TOOLS, parallel_tool_calls=False)
    assert len(reply.choices[0].message.tool_calls) == 1
    assert Weather.__doc__ in last_prompt(stages) and CALL.replace("\n", "") in last_prompt(stages)
    assert stages.asked[-1].prompt.count(256) == 3, "the result cannot end its turn"


def test_a_response_has_items_that_the_next_request_takes_back(scripted, stages):
    asked = {"model": NAME, "instructions": "Be brief", "tools": [{"type": "function", **TOOLS[0]["function"]}]}
    with scripted.responses.stream(input="Hello", **asked) as stream:
        events, streamed = list(stream), stream.get_final_response()
    assert "".join(one.delta for one in events if one.type == "response.output_text.delta") == "I look."
    whole = scripted.responses.create(input="Hello", **asked)
    type(whole).model_validate(whole.to_dict())
    for response in (streamed, whole):
        assert [one.type for one in response.output] == ["reasoning", "message", "function_call", "function_call"]
        assert (response.output_text, json.loads(response.output[2].arguments)) == ("I look.", ARGUMENTS)
    result = {"type": "function_call_output", "call_id": whole.output[2].call_id, "output": "9"}
    cut = scripted.responses.create(input=[*CHAT["messages"], *whole.output, result], max_output_tokens=3, **asked)
    turns = ["system:Be brief", "user:Hello", "assistant:I look." + CALL.replace("\n", "") * 2, "tool:9", "assistant:"]
    assert last_prompt(stages).endswith("<|end|>".join(turns))
    assert cut.incomplete_details.reason == "max_output_tokens"
    with pytest.raises(openai.BadRequestError, match="stores no responses"):
        scripted.responses.create(input="Hello", previous_response_id=whole.id, **asked)


def test_langchain_gets_calls_sends_batches_and_recognises_an_overflow(scripted):
    chat = langchain(scripted).bind_tools([Weather])
    first, *rest = chat.stream("Hello")
    for message in (chat.invoke("Hello"), sum(rest, first)):
        assert [call["args"] for call in message.tool_calls] == [ARGUMENTS] * 2
    assert len(langchain(scripted, OpenAI).batch(["a"] * 20, max_tokens=1)) == 20
    with pytest.raises(ContextOverflowError):
        chat.invoke("a" * CONTEXT)


def test_the_models_defaults_the_date_and_the_templates_variables_reach_the_stages(scripted, stages):
    stages.text, more = "Hm.</think>Yes", {"chat_template_kwargs": {"enable_thinking": True}, "repeat_penalty": 1.1}
    reply = scripted.chat.completions.create(**CHAT, max_tokens=10**6, seed=-1, extra_body=more)
    assert (reply.choices[0].message.reasoning_content, reply.choices[0].message.content) == ("Hm.", "Yes")
    assert last_prompt(stages) == f"{datetime.date.today().year}user:Hello<|end|>assistant:<think>"
    scripted.chat.completions.create(**CHAT, temperature=1, seed=-1, extra_body={"continue_final_message": True})
    assert last_prompt(stages).endswith("user:Hello")
    first, second = stages.asked
    assert (first.temperature, first.top_k, first.repetition_penalty, second.temperature) == (0.6, 20, 1.1, 1)
    assert first.max_tokens + len(first.prompt) == CONTEXT and first.seed != second.seed
    assert sampling_defaults({"temperature": "hot", "top_p": 0.5, "top_k": None, "n": 3}) == {"top_p": 0.5}


def test_a_random_model_follows_schemas_and_makes_the_calls_that_it_must(real):
    assert real.chat.completions.parse(**CHAT, response_format=Weather).choices[0].message.parsed.city
    assert real.responses.parse(model=NAME, input="Hello", text_format=Weather).output_parsed.city
    reply = real.chat.completions.parse(**CHAT, tools=TOOLS, tool_choice="required", seed=1)
    assert reply.choices[0].message.tool_calls[0].function.parsed_arguments.city
    for method in ("json_schema", "function_calling"):
        assert isinstance(langchain(real).with_structured_output(Weather, method=method).invoke("Hello"), Weather)
    for wanted in ({"structured_outputs": {"choice": ["1/2", "2/2"]}}, {"guided_regex": "[12]/2"}):
        assert real.completions.create(model=NAME, prompt="a", extra_body=wanted).choices[0].text in ("1/2", "2/2")
    offered = real.chat.completions.create(**CHAT, tools=TOOLS, max_tokens=2, logit_bias={"97": 100})
    assert offered.choices[0].message.content == "aa"


def test_generate_and_the_api_write_the_same_and_scores_are_those_of_the_plain_model(real, vocabulary):
    module, question = build_stage(MODEL, whole_stage(MODEL), 0).requires_grad_(False), "What is <|end|>?"
    local = TextModel(module, MODEL, vocabulary.tokenizer, vocabulary.end_ids, True, CONTEXT)
    ids, messages = local.encode(question, chat=True), [{"role": "user", "content": question}]
    options = {"temperature": 0.7, "top_p": 0.9, "seed": 1, "max_tokens": 9, "extra_body": {"return_token_ids": True}}
    for cached in (0, len(ids) - 1):
        reply = real.chat.completions.create(model=NAME, messages=messages, **options)
        assert reply.choices[0].token_ids == list(local.tokens(ids, 9, Sampling(seed=1)))
        assert reply.usage.prompt_tokens_details.cached_tokens == cached
    text = ids * 10  # more than one piece
    expected = module(torch.tensor([text]))[0].log_softmax(1)
    got = real.completions.create(model=NAME, prompt=text, echo=True, logprobs=2, max_tokens=0).choices[0].logprobs
    assert got.token_logprobs == pytest.approx([None, *expected[range(len(text) - 1), text[1:]].tolist()], abs=1e-4)
    assert [max(one.values()) for one in got.top_logprobs[1:]] == pytest.approx(
        expected[:-1].amax(1).tolist(), abs=1e-4
    )
    (choice,) = real.chat.completions.create(model=NAME, messages=messages, logprobs=True, **options).choices
    assert choice.logprobs.content[0].logprob == pytest.approx(float(expected[len(ids) - 1, choice.token_ids[0]]), 1e-5)


def test_a_model_with_strict_tools_may_say_something_before_its_call(scripted, stages):
    scripted.chat.completions.create(**CHAT, tools=TOOLS)
    tokenizer = grammar_tokenizer(VOCABULARY.pack())

    def is_allowed(text):
        masks = Constraint(tokenizer, stages.asked[-1].grammar, 272).allowed(VOCABULARY.tokenizer.encode(text), ())
        return bool(masks and masks[0][256])

    assert all(map(is_allowed, (stages.text, CALL, "I look.")))
    assert not is_allowed(stages.text.replace("Köln", "Rome"))


def test_what_other_servers_obey_is_not_ignored(scripted, stages):
    for more in ({"think": True}, {"thinking": {"type": "enabled"}}):
        scripted.chat.completions.create(**CHAT, extra_body=more | {"max_output_tokens": 3})
        assert last_prompt(stages).endswith("<think>") and stages.asked[-1].max_tokens == 3
    scripted.completions.create(model=NAME, prompt="a", extra_body={"n_predict": -1})
    assert stages.asked[-1].max_tokens == CONTEXT - 1
    messages = ({"messages": [CHAT["messages"][0] | more]} for more in ({"images": ["AA"]}, {"prefix": True}))
    for more in ({"format": "json"}, {"reasoning": {"max_tokens": 9}}, *messages):
        with pytest.raises(openai.BadRequestError, match=next(iter(more))):
            scripted.chat.completions.create(**CHAT, extra_body=more)


def test_a_page_can_read_that_its_placeholder_is_no_key(scripted):
    with pytest.raises(openai.PermissionDeniedError) as refused:
        scripted.models.list(extra_headers={"Origin": "https://example.org"})
    assert refused.value.response.headers["Access-Control-Allow-Origin"] == "*"


@pytest.mark.parametrize(
    "given",
    [
        {"top_k": 3},
        {"min_p": 0.99},
        {"frequency_penalty": -2},
        {"presence_penalty": -2},
        {"repetition_penalty": 0.01, "repeat_last_n": 2},
        {"logit_bias": {"97": 9}},
    ],
    ids=lambda given: next(iter(given)),
)
@pytest.mark.parametrize("vocabulary", [marked_vocabulary()], ids=[""])
def test_generate_takes_the_sampling_options_of_the_api_and_writes_the_same(real, vocabulary, given):
    module = build_stage(MODEL, whole_stage(MODEL), 0).requires_grad_(False)
    local = TextModel(module, MODEL, vocabulary.tokenizer, vocabulary.end_ids, True, CONTEXT)
    common = {"temperature": 0.2, "top_p": 1, "seed": 1}
    shown = {name: "97=9" if name == "logit_bias" else one for name, one in (common | given).items()}
    options = parse_arguments(["generate", "folder", *(f"--{name.replace('_', '-')}={shown[name]}" for name in shown)])
    written = list(local.tokens(b"Hello", 24, Sampling(**writer_options(options).sampling)))
    more = given | {"return_token_ids": True}
    reply = real.completions.create(model=NAME, prompt="Hello", max_tokens=24, extra_body=more, **common)
    assert reply.choices[0].token_ids == written != list(local.tokens(b"Hello", 24, Sampling(**common)))
