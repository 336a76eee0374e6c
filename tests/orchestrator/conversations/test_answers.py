"""Conversations have the ids of transformers, and only their answers count, whatever a template does to them."""

from __future__ import annotations

from itertools import groupby

import pytest

from actors.interface.counted_tokens import plain_ids
from orchestrator.conversations.answers import ConversationEncoder
from orchestrator.conversations.conversation_rows import conversation_in
from orchestrator.data.errors import DataError
from orchestrator.data.rows.documents import Conversation
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.model_tokenizer import read_tokenizer
from orchestrator.data.tokens.tokenizer import ByteTokenizer
from tests.orchestrator.data.chat.models import TURNS, model_folder, reference, smollm

BRACKETS = (
    "{% for m in messages if m.role != 'system' %}"
    "{% if (m.role == 'user') != loop.index0 is even %}{{ raise_exception('Roles must alternate.') }}{% endif %}"
    "{% if m.role == 'user' %}{{ bos_token }}[Q] {% if SYSTEM and messages[0].role == 'system' %}"
    "{{ messages[0].content }} {% endif %}{{ m.content | trim }} [A]"
    "{% else %} {{ m.content | trim }} {{ eos_token }}{% endif %}{% endfor %}"
)
"""Like Llama 2: no prompt of its own for an answer, and a space on both sides of it."""
TRIMMED = TURNS.replace("m.content", "m.content | trim").replace("{% if add_generation_prompt %}", "{% if true %}")
"""Like Llama 3, whose first template always ended with the prompt for an answer."""
REASONING = TURNS.replace(
    "{{ m.content }}",
    "{% set thought, _, said = m.content.rpartition('</think>') %}{% if loop.last and m.role == 'assistant' %}"
    "<think>{{ thought.replace('<think>', '') | trim }}</think> {% endif %}{{ said.lstrip() }}",
)
"""Like Qwen3: earlier answers lose their reasoning, and the last one always has a block for it."""
MARKED = TURNS.replace(
    "{{ m.content }}",
    "{% if m.role == 'assistant' %}Well: {% generation %}{{ m.content }}{% endgeneration %}"
    "{% else %}{{ m.content }}{% endif %}",
)


def turns(*contents):
    return [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(contents)]


def answers(tokenizer, row):
    """Return the ids of a row, and the text of each run of counted tokens."""
    ids = ConversationEncoder(tokenizer).encode(conversation_in(row, "text", "rows.jsonl, line 7"))
    runs = [list(run) for counts, run in groupby(ids, lambda token: token >= 0) if counts]
    return plain_ids(ids).tolist(), [tokenizer.decode(run, special=True) for run in runs]


def tiny(folder, template, **settings):
    return ChatTokenizer(read_tokenizer(model_folder(folder, template, **settings)).parse())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (TURNS, [" user <over>", "assistant<over>", "12 times  <over>"]),
        (TRIMMED, ["user<over>", "assistant<over>", "12 times<over>"]),
        (BRACKETS.replace("SYSTEM", "loop.first"), [" user </s>", " assistant </s>", " 12 times </s>"]),
        # Like Mistral, which moves the system's text to the latest question.
        (BRACKETS.replace("SYSTEM", "loop.revindex < 3"), [" user </s>", " assistant </s>", " 12 times </s>"]),
        (REASONING, ["user <over>", "assistant<over>", "<think></think> 12 times  <over>"]),
        (MARKED, ["  user <over>", " assistant<over>", " 12 times  <over>"]),
        ("hub", [" user <|im_end|>", "assistant<|im_end|>", "12 times  <|im_end|>"]),
    ],
    ids=["turns", "trimmed", "brackets", "moved system", "reasoning", "marked", "SmolLM2"],
)
def test_answers_count_with_the_end_of_their_turn(template, expected, tmp_path):
    source = smollm() if template == "hub" else model_folder(tmp_path, template, spaces="[Q]" in template)
    tokenizer, theirs = ChatTokenizer(read_tokenizer(source).parse()), reference(source)
    said = turns("user", " user ", "assistant", "assistant", "How  often?\n\n1.", "12 times  ")
    for messages in (said, [{"role": "system", "content": "12 times"}, *said]):
        ids, found = answers(tokenizer, {"messages": messages})
        assert ids == theirs.apply_chat_template(messages).input_ids
        if template == MARKED:  # whether the space before an answer counts depends on the vocabulary
            found, expected = ([text.lstrip() for text in texts] for texts in (found, expected))
        assert found == expected


def test_reasoning_counts_where_the_template_keeps_it(tmp_path):
    messages = turns("a", "<think>first</think> Paris", "b", "<think> second </think>Rome")
    found = answers(tiny(tmp_path, REASONING), {"messages": messages})[1]
    assert found == ["Paris<over>", "<think>second</think> Rome<over>"]


def test_a_prompts_own_answers_and_those_of_weight_0_do_not_count(tmp_path):
    tokenizer, said = tiny(tmp_path, TURNS), turns("a", "Paris", "b", "Rome")
    assert answers(tokenizer, {"prompt": said[:3], "completion": said[3:]})[1] == ["Rome<over>"]
    assert answers(tokenizer, {"messages": [*said[:3], said[3] | {"weight": 0}]})[1] == ["Paris<over>"]


@pytest.mark.parametrize("check", ["", "{{ raise_exception('No call.') if calls_not and messages[2:] }}"])
def test_calls_of_tools_count_and_their_results_do_not(check, tmp_path):
    calls = "{{ m.content }}{{ m.tool_calls | tojson if m.tool_calls }}"
    start = "{% set calls_not = messages[1:] and not messages[1].tool_calls %}{{ tools | tojson }}"
    tokenizer = tiny(tmp_path, start + check + TURNS.replace("{{ m.content }}", calls))
    call = {"role": "assistant", "content": None, "tool_calls": [{"name": "add"}]}
    messages = [*turns("a"), call, {"role": "tool", "content": "3"}, {"role": "assistant", "content": "It is 3."}]
    ids, found = answers(tokenizer, {"messages": messages, "tools": '[{"name": "add"}]'})
    assert found == ['[{"name": "add"}]<over>', "It is 3.<over>"]
    assert tokenizer.decode(ids).startswith('[{"name": "add"}]')


def test_bytes_have_a_plain_template():
    ids, found = answers(ChatTokenizer(ByteTokenizer()), {"messages": turns("Grüß\0", "語")})
    assert bytes(ids).decode() == "User:\nGrüß\0\nAssistant:\n語\0\n"
    assert found == ["語<|endoftext|>"]


def test_what_a_template_refuses_or_hides_is_said_with_the_row(tmp_path):
    with pytest.raises(DataError, match=r"rows\.jsonl, line 7: the chat template refuses .*Roles must alternate"):
        answers(tiny(tmp_path, BRACKETS), {"messages": turns("a", "b")[::-1]})
    with pytest.raises(DataError, match=r"line 7: the answers cannot be found"):
        answers(tiny(tmp_path, "{{ messages[0].content }}"), {"messages": turns("a", "b")})


@pytest.mark.parametrize("spaces", [False, True])
def test_a_long_conversation_has_the_same_ids_when_it_is_encoded_in_pieces(tmp_path, monkeypatch, spaces):
    tokenizer = ChatTokenizer(read_tokenizer(model_folder(tmp_path, spaces=spaces)).parse())
    turns = [{"role": role, "content": " It is  Paris <turn "} for role in ("user", "assistant") * 4]
    conversation = Conversation(turns, [1, 3, 7], None, "")
    whole = ConversationEncoder(tokenizer).encode(conversation)
    monkeypatch.setattr("orchestrator.conversations.answers._PIECE", 1)
    assert len(list(tokenizer.pieces(tokenizer.template.render(turns), 1))) > len(turns)
    assert ConversationEncoder(tokenizer).encode(conversation).tolist() == whole.tolist()
