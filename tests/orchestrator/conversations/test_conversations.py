"""From files of conversations to samples."""

from __future__ import annotations

import csv
import json

import numpy as np
import pytest

from actors.interface.counted_tokens import plain_ids
from orchestrator.config.run_config import RunConfig
from orchestrator.conversations.conversation_rows import conversation_in
from orchestrator.data.config import DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.samples.source import OpenTokens
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.preparation.resolve import resolve_data
from sharding.train_config import TrainConfig
from tests.orchestrator.data.formats.test_formats import parquet

TRAIN = TrainConfig(seq_len=80, microbatch_size=2, num_microbatches=3, validation_microbatches=2)
PAIRS = [(f'Say {number}, "Zoë".', "so " * (number % 7) + str(number)) for number in range(20)]


def messages(question, answer):
    said = {"system": "Obey.", "user": f"Now:\n\n{question}", "assistant": answer}
    return [{"role": role, "content": content} for role, content in said.items()]


SHAPES = {
    "messages": lambda q, a: {"id": 1, "messages": messages(q, a)},
    "parts": lambda q, a: {
        "messages": [
            {"content": [{"type": "text", "text": m["content"]}], "role": m["role"].title()} for m in messages(q, a)
        ]
    },
    "sharegpt": lambda q, a: {
        "conversations": [
            {"from": who, "value": m["content"]}
            for who, m in zip(("system", "human", "gpt"), messages(q, a), strict=True)
        ]
    },
    "alpaca": lambda q, a: {"system": "Obey.", "instruction": "Now:", "input": q, "output": a},
    "optional titles": lambda q, a: {"System": "Obey.", "instruction": "Now:", " Input": q, "output": a},
    "titles": lambda q, a: {"SYSTEM": "Obey.", "Prompt ": f"Now:\n\n{q}", "Completion": a},
    "texts": lambda q, a: {"system": "Obey.", "prompt": f"Now:\n\n{q}", "completion": a},
    "lists": lambda q, a: {"prompt": messages(q, a)[:2], "completion": messages(q, a)[2:]},
}


def write(path, rows, monkeypatch=None):
    if path.suffix == ".parquet":
        path.write_bytes(parquet(rows, monkeypatch))
    elif path.suffix == ".csv":
        with path.open("w", newline="", encoding="utf-8-sig") as file:
            table = csv.DictWriter(file, list(rows[0]))  # writes lists as pandas does
            table.writeheader()
            table.writerows([*rows, {}])
    else:
        path.write_text(json.dumps(rows, indent=1) if path.suffix == ".json" else "\n".join(map(json.dumps, rows)))
    return path


def data(path, **settings):
    return DataConfig(source=str(path), cache=str(path.parent / ".cache"), **settings)


def rows_of(shape, pairs=PAIRS):
    return [SHAPES[shape](*pair) for pair in pairs]


@pytest.mark.parametrize("ending", ["jsonl", "json", "csv", "parquet"])
@pytest.mark.slow
def test_all_shapes_in_all_formats_are_the_same_data(ending, tmp_path):
    clean = OpenTokens(data(write(tmp_path / "clean.jsonl", rows_of("messages"))), TRAIN)()
    for shape in SHAPES:
        with pytest.MonkeyPatch.context() as patch:
            other = OpenTokens(data(write(tmp_path / f"{shape}.{ending}", rows_of(shape), patch)), TRAIN)()
        assert other.fingerprint == clean.fingerprint, shape


@pytest.mark.parametrize("tokenizer", ["bytes", "bpe"])
def test_each_conversation_is_one_sample_and_a_held_out_one_counts_once(tokenizer, tmp_path):
    config = data(write(tmp_path / "rows.jsonl", rows_of("alpaca")), tokenizer=tokenizer, vocab_size=280, holdout=0.15)
    tokens = OpenTokens(config, TRAIN)()
    trained = np.concatenate([tokens.microbatch(step, index) for step in range(3) for index in range(3)])[:17]
    held = np.concatenate([tokens.validation(index) for index in range(2)])
    assert (held[3] < 0).all()
    found = {}
    for row in (*trained, *held[:3]):
        counted = np.flatnonzero(row >= 0)
        assert row[counted[-1]] == tokens.tokenizer.separator
        found[tokens.tokenizer.decode(plain_ids(row[: counted[0]]))] = tokens.tokenizer.decode(row[counted[:-1]])
    assert found == {f"System:\nObey.\nUser:\nNow:\n\n{q}\nAssistant:\n": a for q, a in PAIRS}


def test_the_start_says_what_is_cut_and_left_out(tmp_path):
    rows = [
        *rows_of("messages", [*PAIRS, ("a", "b" * 100), ("a" * 100, "b"), ("a" * 200, "b")]),
        {"messages": messages("a", "b")[:2]},
    ]
    console = PlainConsole(record=True)
    resolve_data(RunConfig(data=data(write(tmp_path / "rows.jsonl", rows)), train=TRAIN), console)
    said = console.export_text()
    assert "24 conversations" in said
    assert "20 to train on, 1 held out" in said
    assert "1 cut at train.seq_len=80 (the longest has 241 tokens)" in said
    assert "2 left out for no answer within train.seq_len=80" in said
    assert "1 left out without an answer" in said
    assert "no chat template" in said
    with pytest.raises(DataError, match=r"no conversation with an answer within train\.seq_len=8 tokens; raise it"):
        OpenTokens(data(tmp_path / "rows.jsonl"), TrainConfig(seq_len=8))()


@pytest.mark.parametrize("shape", ["alpaca", "texts"])
def test_a_row_whose_answer_is_an_empty_cell_is_left_out(shape, tmp_path):
    path = write(tmp_path / "rows.csv", rows_of(shape, [*PAIRS, ("a", ""), ("b", " ")]))
    path.write_bytes(path.read_bytes() + b"  \r\n")
    found = OpenTokens(data(path), TRAIN)().description
    assert (found.documents, found.conversations.unanswered) == (22, 2)


def test_the_history_of_a_prompt_precedes_it():
    found = conversation_in({"prompt": "c", "response": "d", "history": [["a", "b"]]}, "text", "")
    assert [turn["content"] for turn in found.messages] == ["a", "b", "c", "d"] and found.answers == [1, 3]


def test_rows_with_the_text_field_stay_text(tmp_path):
    texts = [{"text": question * 3} for question, _ in PAIRS]
    both = write(tmp_path / "both.jsonl", [row | text for row, text in zip(rows_of("alpaca"), texts, strict=True)])
    plain = OpenTokens(data(write(tmp_path / "texts.jsonl", texts)), TRAIN)()
    assert OpenTokens(data(both), TRAIN)().fingerprint == plain.fingerprint
    assert OpenTokens(data(both, field=""), TRAIN)().description.conversations


@pytest.mark.parametrize(
    ("row", "sentence"),
    [
        ({"messages": "hello"}, "line 3 has no list in 'messages'"),
        ({"messages": ["hello"]}, "line 3 has no role in turn 1 of 'messages'"),
        ({"conversations": [{"from": "Anna", "value": "a"}]}, "line 3 has the role 'Anna' in turn 1"),
        ({"messages": [{"role": "user", "said": "a"}]}, "line 3 has no 'content' in turn 1"),
        ({"messages": [{"role": "user", "content": [{"type": "image"}]}]}, "line 3 has a part that is no text"),
        ({"instruction": "a", "output": {"b": 1}}, "line 3 has no text in 'output'"),
        ({"instruction": "a"}, "line 3 has no text in the field .* or instruction and output"),
        ({"text": "a"}, "line 2 is a conversation, but the row or file after it is plain text"),
    ],
)
def test_a_bad_row_is_named(row, sentence, tmp_path):
    path = write(tmp_path / "rows.jsonl", [*rows_of("messages")[:2], row])
    with pytest.raises(DataError, match=rf"rows\.jsonl, {sentence}"):
        OpenTokens(data(path), TRAIN)()
