"""What people bring to a fine-tuning is learned as the file says, or the start says what is not."""

from __future__ import annotations

import importlib.util
import json
import re
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest
import tokenizers
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from actors.interface.counted_tokens import plain_ids
from orchestrator.conversations import lost_pieces
from orchestrator.conversations.answers import ConversationEncoder
from orchestrator.data.config import DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes
from orchestrator.data.row_lines import row_lines
from orchestrator.data.rows.rows import documents_in
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.model_tokenizer import read_tokenizer
from orchestrator.data.tokens.tokenised import open_tokenised
from orchestrator.data.tokens.tokenizer import ByteTokenizer, SubwordTokenizer
from orchestrator.run.preparation.data_summary import reading_lines
from tests.orchestrator.data.chat.models import TURNS, model_folder, reference, smollm


def user(text, **more):
    return {"role": "user", "content": text, **more}


def answer(text, **more):
    return {"role": "assistant", "content": text, **more}


def call(arguments):
    return answer(None, tool_calls=[{"type": "function", "function": {"name": "weather", "arguments": arguments}}])


def chat(*turns, **more):
    return {"messages": list(turns), **more}


def with_content(written):
    return TURNS.replace("{{ m.content }}", written)


def published(name):
    """Return the template of a real model, which TRL has among its files, with our token for the end of a turn."""
    folder = Path(importlib.util.find_spec("trl").submodule_search_locations[0], "chat_templates")
    return (folder / f"{name}.jinja").read_text().replace("<|im_end|>", "<over>")


OSLO, HI = {"city": "Oslo"}, (user("Hi"), answer("Hello"))
WEATHER = {"name": "weather", "description": "Forecast.", "parameters": {"properties": {"city": {"type": "string"}}}}
CALLS = "{{ tools | tojson if tools }}" + with_content(
    "{{ m.content }}{{ m.tool_calls[0].function | tojson if m.tool_calls }}"
)


@dataclass
class Read:
    ids: list[int]
    text: str
    learned: list[str]
    said: str


@pytest.fixture
def read(tmp_path):
    def read(*rows, template=TURNS, ending="jsonl", tokenizer="", **data):
        path = tmp_path / f"rows.{ending}"
        if ending == "parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(list(rows)), path)
        else:
            path.write_text("\n".join(map(json.dumps, rows)))
        tokenizer = tokenizer or model_folder(tmp_path / "model", template)
        corpus = open_tokenised(DataConfig(str(path), tokenizer=tokenizer, cache=str(tmp_path / "cache"), **data))
        decode, ids = ChatTokenizer(corpus.tokenizer).decode, corpus.ids.astype("int32")
        learned = [decode(run, special=True) for counts, run in groupby(ids, lambda token: token >= 0) if counts]
        said = " ".join(reading_lines(corpus.notes, str(path), len(ids)))
        return Read(plain_ids(ids).tolist(), decode(plain_ids(ids), special=True), learned, said)

    return read


# The template drops a part of a row


@pytest.mark.parametrize(
    ("row", "template", "learned", "dropped"),
    [
        (chat(user("Weather?"), call(OSLO)), TURNS, [], "calls of tools"),
        (chat(user("Weather?"), call(OSLO) | {"content": "I look."}), None, [], "calls of tools"),
        (
            chat(user("2+2?"), answer("<think>Add.</think>4")),
            with_content("{{ m.content.split('</think>')[-1] }}"),
            ["4<over>"],
            "reasoning",
        ),
        (
            chat(user("2+2?"), answer("<think>2</think>")),
            with_content("{{ m.content.split('</think>')[-1] }}"),
            [],
            "reasoning",
        ),
        (chat(user("2+2?"), answer("4", reasoning_content="Add.")), TURNS, ["4<over>"], "reasoning"),
        (
            chat(*HI, system="Hi"),
            TURNS.replace("in messages", "in messages if m.role != 'system'"),
            ["Hello<over>"],
            "the system prompt",
        ),
        (chat(*HI, tools=[WEATHER]), TURNS, ["Hello<over>"], "descriptions of tools"),
    ],
)
def test_what_a_template_drops_is_counted_and_an_empty_answer_is_not_learned(read, row, template, learned, dropped):
    found = read(chat(*HI), row, row, template=template)
    assert found.learned[1:] == learned * 2
    assert f"drops {dropped} in 2 rows (rows.jsonl, line 2)" in found.said


def test_qwen3_loses_only_the_reasoning_of_earlier_turns(read):
    turns = user("2+2?"), answer("4", reasoning_content="Add.")
    assert read(chat(*turns), template=published("qwen3")).said == ""
    assert "drops reasoning in 1 row" in read(chat(*turns, *HI), template=published("qwen3")).said


def test_a_row_with_tools_gets_the_template_for_them_also_in_the_export(read, tmp_path):
    row, named = chat(user("?"), call(OSLO) | {"content": ""}, tools=[WEATHER]), {"default": TURNS, "tool_use": CALLS}
    found = read(row, template=[{"name": name, "template": one} for name, one in named.items()])
    assert (found.learned, found.said) == (['{"name": "weather", "arguments": {"city": "Oslo"}}<over>'], "")
    for name, text in ChatTokenizer(read_tokenizer(str(tmp_path / "model")).parse()).files().items():
        (tmp_path / name).write_text(text)
    tools = [{"type": "function", "function": WEATHER}]
    assert reference(str(tmp_path)).apply_chat_template(row["messages"], tools=tools).input_ids == found.ids


def test_a_setting_names_another_template_and_a_row_gives_its_variables(read, tmp_path):
    (own := tmp_path / "own.jinja").write_text("{{ mood }}" + TURNS)
    row = chat(*HI, chat_template_kwargs={"mood": "calm"})
    assert "'mood' of chat_template_kwargs in 1 row" in read(row).said
    assert read(row, chat_template=str(own)).text.startswith("calm<turn>")
    assert read(row, chat_template=model_folder(tmp_path / "other", "!" + TURNS)).text.startswith("!<turn>")
    with pytest.raises(DataError, match=r"data\.chat_template=.*must be a file or a model"):
        read(row, chat_template=str(tmp_path / "absent.jinja"))


KINDS = {
    "system": "the system prompt",
    "user": "text of the user",
    "tool": "results of tools",
    "reasoning_content": "reasoning",
    "tool_calls": "calls of tools",
}
BYTES = ByteTokenizer().as_subwords().dump()


@pytest.mark.slow
@settings(max_examples=60, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    roles=st.lists(st.sampled_from(["user", "assistant", "tool", "system"]), max_size=5),
    keys=st.sets(st.sampled_from(["reasoning_content", "tool_calls", "origin"])),
    written=st.fixed_dictionaries(
        dict.fromkeys(KINDS, st.sampled_from(["true", "true", "false", "loop.revindex < 3"]))
    ),
    change=st.sampled_from(["string", "trim", "tojson", "e", "tojson(true)"]),
    around=st.text(' \n"&<語é', max_size=3),
)
def test_each_piece_of_a_row_is_in_the_tokens_or_in_a_message(roles, keys, written, change, around):
    pieces = {}

    def piece(kind):
        pieces[word := f"w{len(pieces)}x"] = kind
        return around + word + around

    def turn(role):
        more = {key: piece(key) for key in sorted(keys) if role == "assistant"}
        more |= {"tool_calls": call({"city": more["tool_calls"]})["tool_calls"]} if "tool_calls" in more else {}
        return {"role": role, "content": piece(role), **more}

    shown = " or ".join(f"(m.role == '{role}' and {written[role]})" for role in ("system", "user", "tool"))
    template = (
        f"{{% for m in messages %}}{{{{ m.role }}}}: {{% if m.role != 'assistant' %}}"
        f"{{{{ m.content | {change} if {shown} }}}}"
        f"{{% else %}}{{% generation %}}{{{{ m.reasoning_content if {written['reasoning_content']} }}}} "
        f"{{{{ m.content | {change} }}}}"
        f"{{{{ m.tool_calls | tojson if m.tool_calls and {written['tool_calls']} }}}}{{% endgeneration %}}{{% endif %}}"
        "<|endoftext|>{% endfor %}"
    )
    tokenizer, notes = ChatTokenizer(SubwordTokenizer(BYTES, "", {"chat_template": template})), Notes()
    row = chat(*map(turn, ["user", *roles, "assistant"]), *HI, topic=piece("topic"))
    ids = ConversationEncoder(tokenizer, notes).encode(*documents_in(row, "text", "rows, line 1", notes))
    text, said = tokenizer.decode(plain_ids(ids)), " ".join(row_lines(notes))
    for kind in set(pieces.values()):
        is_whole = all(word in text for word in pieces if pieces[word] == kind)
        assert is_whole != (KINDS.get(kind, f"'{kind}'") in said), (kind, text, said)


# Keys that say what to learn


@pytest.mark.parametrize("ending", ["jsonl", "parquet"])
@pytest.mark.parametrize(
    ("key", "good", "bad"), [("label", True, False), ("kto_tag", "true", "False"), ("images", [], ["a.png"])]
)
def test_rows_that_are_marked_as_bad_or_have_images_are_left_out(read, ending, key, good, bad):
    rows = [{"prompt": "2+2?", "completion": text, key: mark, "stars": 1} for text, mark in (("4", good), ("5", bad))]
    found = read(*rows, ending=ending)
    assert found.learned == ["4<over>"]
    assert (
        "Left out: 1 row" in found.said and f"'{key}'" in found.said and "Ignored keys: 'stars' in 1 row" in found.said
    )


@pytest.mark.parametrize(
    "bad",
    [
        answer("BAD", train=False),
        answer("BAD", masked=True),
        answer([{"type": "text", "text": "BAD", "loss": False}]),
        answer(" "),
    ],
)
def test_a_turn_that_is_marked_or_empty_is_not_learned(read, bad):
    found = read(chat(user("a"), bad, user("b"), answer("GOOD", score=3)))
    assert found.learned == ["GOOD<over>"] and "Not learned" in found.said and "'score' of a turn" in found.said


def test_preference_rows_are_refused_by_name_unless_the_answer_is_named(read):
    row = {"conversations": [*HI, user("2+2?")], "chosen": answer("4"), "rejected": answer("5")}
    for one in (row, {"prompt": "2+2?", "chosen": "4", "rejected": "5"}):
        with pytest.raises(DataError, match=r"line 1 is preference data.*train\.objective=dpo"):
            read(one)
    assert read(row, field="conversations,chosen").learned == ["4<over>"]


# Calls of tools


@pytest.mark.parametrize(
    "turn",
    [
        call(json.dumps(OSLO)),
        {"from": "function_call", "value": json.dumps({"name": "weather", "arguments": OSLO})},
        answer(None, function_call={"name": "weather", "arguments": json.dumps(OSLO)}),
        answer([{"type": "tool_use", "id": "1", "name": "weather", "input": OSLO}]),
        answer("", tool_calls=json.dumps([{"name": "weather", "args": OSLO}])),
        call({"minutes": None, **OSLO}),
    ],
)
def test_a_call_has_one_form(read, turn):
    found = read(chat(user("?"), turn, functions=json.dumps([WEATHER])), template=published("qwen2_5"))
    assert found.learned == ['<tool_call>\n{"name": "weather", "arguments": {"city": "Oslo"}}\n</tool_call><over>']
    assert json.dumps({"type": "function", "function": WEATHER}) in found.text and found.said == ""


def test_parquet_does_not_give_a_call_the_arguments_of_another(read):
    rows = [chat(user("?"), call(one)) for one in (OSLO, {"minutes": 5})]
    assert read(*rows, ending="parquet", template=CALLS).ids == read(*rows, template=CALLS).ids


@pytest.mark.parametrize("written", ["c.function.name + c.function.arguments", "c.name ~ c.arguments"])
def test_a_template_that_needs_arguments_as_text_gets_text(read, written):
    template = with_content("{{ m.content }}{% for c in m.tool_calls %}{{ " + written + " }}{% endfor %}")
    assert read(chat(user("?"), call(OSLO)), template=template).learned == ['weather{"city": "Oslo"}<over>']


# The tokens that the model knows


@pytest.mark.slow
def test_smollm2_gets_the_tokens_of_its_own_file(read):
    assert read({"text": "Steps:\n\n1. Mix"}, tokenizer=smollm()).ids[:-1] == [21831, 42, 1116, 33, 30, 18212]
    text = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\nHello<|im_end|>\n"
    found = read({"text": text}, tokenizer=smollm())
    assert (found.ids[0], found.ids.count(1), found.text, len(found.learned)) == (1, 2, text, 1)


def test_first_and_end_tokens_are_not_doubled(read, tmp_path):
    assert read({"prompt": "Hi", "completion": "Hello<over>\n"}).learned == ["Hello<over>"]
    written = {"prompt": "<turn>user\nHi<over>\n<turn>assistant\n", "completion": "Hello"}
    assert read(written).text == written["prompt"] + "Hello<over>" and read(written).learned == ["Hello<over>"]
    for template in (None, "{{ bos_token }}[INST] {{ messages[0].content }}"):
        ids = read(
            {"text": "<s>[INST] Hi [/INST] Hello</s>"}, tokenizer=model_folder(tmp_path / "m", template, spaces=True)
        ).ids
        assert (ids[0], ids[-1]) == (1, 2) and "s>" not in reference(str(tmp_path / "m")).decode(ids[1:-1])


def test_a_token_that_only_the_settings_declare_is_one_token(read, tmp_path):
    size = tokenizers.Tokenizer.from_file(model_folder(tmp_path / "m") + "/tokenizer.json").get_vocab_size()
    source = model_folder(tmp_path / "m", added_tokens_decoder={str(size): {"content": "<new>", "special": False}})
    assert read({"text": "<new>"}, tokenizer=source).ids[:-1] == reference(source)("<new>").input_ids == [size]


def test_ordinary_text_that_looks_like_an_end_token_ends_no_document(read, tmp_path):
    assert read({"text": "It costs <s>9</s> 5.</s>Next"}).ids.count(2) == 2
    assert read({"text": "this is it"}, tokenizer=model_folder(tmp_path / "m", eos_token="is")).said == ""


# Fields


@pytest.mark.parametrize("ending", ["jsonl", "parquet"])
@pytest.mark.parametrize(
    ("row", "field"),
    [
        ({"question": "Hi", "answer": "Hello"}, "text"),
        ({"Input": "Hi", "Output": "Hello"}, "text"),
        ({"Frage": "Hi", "Antwort": "Hello"}, "Frage,Antwort"),
        ({"q": "Hi", "a": {"texts": ["Hello", "Bye"]}}, "q,a.texts.0"),
        ({"log": chat(*HI)}, "log.messages"),
        (chat(*(one | {"content": [{"type": "text", "value": one["content"]}]} for one in HI)), "text"),
    ],
)
def test_usual_and_named_fields_are_a_conversation(read, row, field, ending):
    found = read(row, field=field, ending=ending)
    assert (found.ids, found.learned, found.said) == (read(chat(*HI)).ids, ["Hello<over>"], "")


def test_a_field_inside_another_is_suggested(read):
    with pytest.raises(DataError, match=r"set data\.field=page\.text\."):
        read({"page": {"text": "Hi"}})
    assert read({"page": {"text": "Hi"}}, field="page.text").text == "Hi</s>"


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": [*HI, user("2+2?")], "chosen": [answer("4")], "rejected": [answer("5")]},
        {"Question": "2+2?", "history": [["Hi", "Hello"]], "Chosen": "4", "Rejected": 5},
        {"prompt": "Hi", "chosen": [*HI, user("2+2?"), answer("4")], "rejected": [*HI, user("2+2?"), answer("5")]},
        {
            name: f"\n\nHuman: Hi\n\nAssistant: Hello\n\nHuman: 2+2?\n\nAssistant: {n}"
            for name, n in (("chosen", 4), ("rejected", 5))
        },
    ],
)
def test_a_pair_is_two_conversations_of_which_only_the_last_answers_count(read, row):
    found = read(row, field="chosen and rejected")
    assert found.learned == ["4<over>", "5<over>"]
    assert found.ids == read(*(chat(*HI, user("2+2?"), answer(one)) for one in "45")).ids


# Data that look like the marks with which answers and losses are found


@pytest.mark.parametrize("text", ["90817", "1290817", "908171", "Q90817 x", "\ufdd01\ufdd1", "a\ufdd0b"])
@pytest.mark.parametrize("written", ["{{ m.content }}", "{% generation %}{{ m.content }}{% endgeneration %}"])
def test_no_text_is_taken_for_an_internal_mark(read, text, written):
    template = with_content("{% if m.role == 'assistant' %}" + written + "{% else %}{{ m.content }}{% endif %}")
    found = read(chat(user(text), answer(text), user(text), answer("b")), template=template)
    assert (found.learned, found.said) == ([f"{text}<over>", "b<over>"], "")


def test_the_text_that_is_searched_grows_as_the_number_of_turns(read, monkeypatch):
    searched = []
    is_in = lost_pieces._is_in
    monkeypatch.setattr(lost_pieces, "_is_in", lambda piece, text: searched.append(len(text)) or is_in(piece, text))
    totals = []
    for count in (50, 500):
        read(chat(*(one(f"{number:03} é") for number in range(count) for one in (user, answer))))
        totals.append(sum(searched) - sum(totals))
    assert 0 < totals[1] <= 12 * totals[0]


@pytest.mark.parametrize("names", ["Frage,Antwort", "Frage;content", "title,body"])
def test_a_table_with_two_unknown_columns_is_told_how_to_name_question_and_answer(tmp_path, names):
    (tmp_path / "rows.csv").write_text(f"{names}\n{re.sub('[A-Za-z]+', 'some words', names)}\n")
    with pytest.raises(DataError, match=f"data.field={names.replace(';', ',')} .*question"):
        open_tokenised(DataConfig(str(tmp_path / "rows.csv"), cache=str(tmp_path / "cache")))
