"""Files as people save them give the documents of a clean file, or one sentence with the cause."""

from __future__ import annotations

import gzip
import io
import json
import lzma
from itertools import product

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from orchestrator.conversations import conversation_rows
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.errors import DataError
from orchestrator.data.formats import decompression, formats, json_rows, tables
from orchestrator.data.formats.reading import Reading
from orchestrator.data.notes import Notes, Topic

TWO = ["One, two", "Grüße"]
ROWS = [{"id": number, "text": text} for number, text in enumerate(TWO)]
LINES = "".join(json.dumps(row) + "\n" for row in ROWS)
TURNS = [{"role": "user", "content": "Hi, you"}, {"role": "assistant", "content": "Hello"}]
CHAT = ["User:\nHi, you\nAssistant:\nHello\n"]
POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 12345\n"


@pytest.fixture
def read(tmp_path):
    def read(name, content, notes=None, **settings):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        corpus = open_corpus(DataConfig(source=str(tmp_path / name), **settings), notes)
        return [(one if isinstance(one, bytes) else one.text()).decode() for one in corpus]

    return read


def refusal(read, *file, **settings):
    with pytest.raises(DataError) as caught:
        read(*file, **settings)
    assert "\n" not in str(caught.value)
    return str(caught.value)


@pytest.mark.parametrize(
    "table",
    [
        "text\nOne, two\nGrüße",
        'text\n"One, two",\n\nGrüße\n',
        "id;text\n1;One, two\n2;Grüße\n",
        "id\ttext\n1\tOne, two\n2\tGrüße\n",
        "id|text\n1|One, two\n2|Grüße\n",
        "sep=;\nid;text\n1;One, two\n2;Grüße\n",
        'My texts,\nExported,2024-01-05\nid,text\n1,"One, two"\n  \n,\n2,Grüße\n',
        'Texts, as of March\nid,text\n1,"One, two"\n2,Grüße,,\n',
        'Text\nid,text\n1,"One, two"\nid,text\n2,Grüße\n',
        ',ID,Text \n0,1,"One, two"\n1,2,Grüße\n',
        'id, text\n1, "One, two"\n2, Grüße\n',
        'id,text,label\n1,"One, two"\n2,Grüße\n',
    ],
)
def test_a_table_is_read_however_it_was_saved(read, table):
    for line_end, encoding in (("\n", "utf-8"), ("\r\n", "utf-8-sig"), ("\r", "utf-16")):
        assert read("a.csv", table.replace("\n", line_end).encode(encoding)) == TWO
    assert read("a.csv", table.replace("\n", "\r\n").encode("utf-16-be"), encoding="utf-16-be") == TWO


def test_prose_does_not_decide_the_separator_or_the_quote(read):
    assert read("a.csv", "id,text\n1,'Tis the dogs'\n2,'Twas ours'\n") == ["'Tis the dogs'", "'Twas ours'"]
    assert read("a.csv", "id\ttext\n1\tHe said, 'no', twice\n2\tb\n") == ["He said, 'no', twice", "b"]


def test_an_array_may_have_what_python_writes_beyond_the_standard(read):
    rows = [{"text": "cut \ud83d\u2026", "stars": float("nan")}, {"text": "\ude00 on", "id": 2**70}]
    assert read("a.json", json.dumps(rows)) == ["cut ?\u2026", "? on"]


def test_quotes_and_line_breaks_in_cells_are_text(read):
    assert read("a.tsv", 'id\ttext\n1\t"No" she said\n2\t5" wide\n') == ['"No" she said', '5" wide']
    assert read("a.csv", 'text\r\n"a\r\nb"\r\n') == ["a\nb"]
    assert read("a.csv", 'text\n"a\r\nb"\n') == ["a\r\nb"]


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        (
            "a.csv",
            "id,text\n1,Hello world, and the rest\n",
            "line 2 has 3 cells, but the header has 2; put a text with c",
        ),
        ("a.csv", "id,text,\n1,Hello world, and the rest\n", "line 2 has 3 cells, but the header has 2"),
        (
            "a.csv",
            "prompt;completion\nHi;Yes; sure\n",
            "line 2 has 3 cells, but the header has 2; put a text with semi",
        ),
        ("a.csv", 'id,text\n1,"The first\n2,Second\n3,Third\n', "line 2 has a quote that is never closed"),
        ("a.tsv", 'id\ttext\n1\t"The first\n2\tSecond\n3\tThird\n', "line 2 has a quote that is never closed"),
        ("a.csv", 'prompt,completion\na,"First\nb,c\nd,"Third"\n', "line 2 has a quote that is still open in line 4"),
        ("a.csv", 'id,text\n1,"He said \\"no\\" twice"\n', "line 2 has text after a closing quote"),
        ("a.csv", "id,text,label\n1,First line\nsecond line,good\n", "line 3 has 2 cells, but the header has 3"),
        ("a.csv", "text,text\na,b\n", "line 1 has 2 columns named 'text'"),
        ("a.csv", "type,content\nimage,a.png\ntext,Hello\n", "line 3 may be the header, but the lines above"),
        (
            "a.csv",
            "Export\nid;Content\n1;a\n",
            "line 2 has no text in the field 'text' (it has: Content, id); set data.f",
        ),
        ("a.csv", "Just a sentence\nAnd another\n", "add a first line that names the columns"),
        ("a.csv", "<!DOCTYPE html>\n<html>", "is a web page, not a table"),
        ("a.txt", POINTER, "is a Git LFS pointer, not the file itself; run `git lfs pull`"),
        ("a.jsonl", POINTER, "is a Git LFS pointer"),
        ("a.parquet", POINTER, "is a Git LFS pointer"),
        ("part-0", '{"content": "a"}\n{"content": "b"}\n', "set data.field=content (it looks like JSON; data.format=t"),
        ("a.txt", "{'text': 'a'}\n{'text': 'b'}\n", 'line 1 is not valid JSON (it has quotes other than "'),
        ("a.txt", "id\tbody\n1\ta\n", "set data.field=body (it looks like a table"),
        ("a.jsonl", LINES + '{"text": ["a", "b"]}\n', "line 3 has no text in the field 'text', but a list"),
        ("a.jsonl", '{"data": ["a", "b"]}\n' * 2, "line 1 has no text in the field 'text' (it has: data)"),
        ("a.jsonl", LINES + '{"text": "a"\n' + LINES, "line 3 is not valid JSON"),
        ("a.json", '{"text": {"0": "a", "1": "b"}}', "to_json(orient='records')"),
        ("a.json", json.dumps({"a": ROWS, "b": ROWS}), "has rows in 'a' and in 'b'"),
        ("a.json", json.dumps({"comments": ROWS, "body": "x" * 300}), "set data.field=body"),
        ("a.json", json.dumps(ROWS)[:-1], "the file ends inside its array"),
        ("a.jsonl", '{"text": "a", "b": ' + "[" * 100 + "]" * 100 + "}", "nested more than 100 levels deep"),
        ("a.json", "[" * 100_000, "nested more than 100 levels deep"),
        ("a.json", "```json\n[]\n```", "it has a fence of Markdown"),
        ("a.jsonl", LINES + '{"text": "a", "b": [' + "[], " * 2**21 + "1]}", "more than 1,000,000 values"),
        ("a.txt", "{\\rtf1\\ansi Hello}", "is rich text"),
    ],
    ids=lambda value: value[:12],
)
@pytest.mark.slow
def test_what_is_ambiguous_is_refused_with_its_cause(read, name, content, says):
    assert says in refusal(read, name, content)


@pytest.mark.parametrize(
    "content",
    [
        json.dumps({"version": 2, "tags": ["x"], "data": ROWS}),
        json.dumps({"test": [{"text": "held"}], "train": ROWS}, indent=1),
        json.dumps({"poems": ROWS}),
        json.dumps({"text": TWO}),
        json.dumps([TWO[0], None, TWO[1]]),
        "\n".join(map(json.dumps, TWO)),
        "\n".join(json.dumps(row, indent=2) for row in ROWS),
        "\n".join(json.dumps([row]) for row in ROWS),
        LINES.replace("\n", ",\r"),
        LINES.replace("\n", "\n\ufeff"),
        LINES.replace('"text"', '"Text"'),
    ],
)
def test_rows_of_json_are_read_in_any_usual_shape(read, content):
    assert read("a.json", content) == TWO


def test_null_texts_are_left_out_and_counted(read):
    notes = Notes()
    assert read("a.jsonl", '{"text": null}\n{"text": NaN}\n' + LINES, notes) == TWO
    nulls = [
        {"messages": None},
        {"instruction": "a", "output": None},
        {"messages": [{"role": "user", "content": None}]},
    ]
    assert read("b.json", json.dumps([*nulls, {"messages": TURNS}]), notes) == CHAT
    assert notes.total(Topic.SKIPPED) == 5


def test_conversations_are_read_from_the_same_kinds_of_file(read):
    cell = json.dumps(TURNS).replace('"', '""')
    assert read("a.csv", "Chats\nPrompt;Completion\nHi, you;Hello\n") == CHAT
    assert read("a.csv", f'messages\n"{cell}"\n', field="messages") == CHAT
    assert read("a.jsonl", json.dumps({"messages": TURNS}), field="messages") == CHAT
    assert read("a.json", json.dumps({"data": [{"messages": TURNS}]})) == CHAT
    assert read("a.jsonl", f"{json.dumps(TURNS)}\n" * 2) == read("a.json", json.dumps([TURNS, TURNS])) == CHAT * 2
    assert read("chats", json.dumps({"messages": TURNS})) == CHAT


def test_rows_are_not_taken_for_text_unless_that_is_asked_for(read):
    long = "word " * 20_000
    assert read("part-0", json.dumps({"text": long}) + "\n" + LINES) == [long, *TWO]
    assert read("Unicode text.txt", "Row number\ttext\r\n1\tOne, two\r\n2\tGrüße\r\n".encode("utf-16")) == TWO
    assert read("a.txt", json.dumps(TWO)) == TWO
    assert read("a.jsonl", LINES, format="text") == [LINES]
    for name, prose in (("a.txt", "text, images and sound\nare media, all\n"), ("a.ipynb", '{\n "cells": []\n}\n')):
        assert read(name, prose) == [prose]


@settings(deadline=None, max_examples=40)
@given(st.lists(st.text(min_size=1), min_size=1, max_size=5), st.integers(1, 50), st.booleans())
@example(["a long first row " * 100, "b"], 7, False)
@pytest.mark.slow
def test_json_is_the_same_wherever_a_block_ends(texts, block, escaped):
    rows = [{"n": 1.5e10, "text": f"_{text}", "ok": True} for text in texts]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_rows, "BLOCK_BYTES", block)
        patch.setattr(json_rows, "_SMALL_OBJECT", 1000)
        for value in (rows, {"version": 12345.678, "data": rows}):
            stream = io.BytesIO(json.dumps(value, ensure_ascii=escaped, indent=1).encode())
            assert list(json_rows.read_json(stream, "text", "a", Reading())) == [f"_{text}".encode() for text in texts]


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("Viele Grüße aus der Stadt", "cp1252"),
        ("It’s a plain line", "cp1252"),
        ("Съешь же ещё этих мягких французских булок", "cp1251"),
        ("今天天气很好，我们一起去公园散步吧。", "gbk"),
        ("今日はとても良い天気ですね。散歩に行きましょう。", "shift_jis"),
    ],
)
def test_another_encoding_is_asked_for_and_then_read(read, text, encoding):
    row = json.dumps({"text": text}, ensure_ascii=False)
    for name, content in (("a.txt", text), ("a.csv", f"id,text\n1,{text}\n"), ("a.jsonl", row)):
        said = refusal(read, name, content.encode(encoding))
        assert "is not UTF-8; save the file as UTF-8, or set data.encoding" in said
        assert {"shift_jis": "cp932"}.get(encoding, encoding) in said
        assert read(name, content.encode(encoding), encoding=encoding) == [text]
        assert read(name, content, encoding=encoding) == [text], "UTF-8 beside it is not garbled"


def test_what_is_not_in_the_named_encoding_is_refused(read):
    assert "line 2 is not in data.encoding=gbk" in refusal(read, "a.txt", b"a\n\xff\xff", encoding="gbk")
    assert "data.encoding 'ansi' is no encoding" in refusal(read, "a.txt", "a", encoding="ansi")


def test_utf16_without_a_mark_is_asked_for_and_token_ids_are_not_taken_for_it(read):
    for text, encoding in product(("Grüße", "Съешь же ещё этих булок"), ("utf-16-le", "utf-16-be", "utf-32-le")):
        row = json.dumps({"text": text}, ensure_ascii=False)
        for name, content in (("a.txt", text), ("a.csv", f"id,text\n1,{text}\n"), ("a.jsonl", row)):
            assert "data.encoding=utf-16-le" in refusal(read, name, content.encode(encoding))
            assert read(name, content.encode(encoding), encoding=encoding) == [text]
    assert read("a.txt", "今天天气很好\n".encode("utf-16-le"), encoding="utf-16-le") == ["今天天气很好\n"]
    assert "is not text" in refusal(read, "ids", (np.arange(1000, dtype="<u2") % 64 + 1).tobytes())


def test_rows_and_compressed_files_have_limits(read, monkeypatch):
    for module in (json_rows, tables):
        monkeypatch.setattr(module, "MAX_ROW_BYTES", 1000)
    monkeypatch.setattr(json_rows, "BLOCK_BYTES", 100)
    monkeypatch.setattr(json_rows, "_SMALL_OBJECT", 200)
    monkeypatch.setattr(decompression, "FREE_BYTES", 2**20)
    monkeypatch.setattr(conversation_rows, "MAX_CONVERSATION_BYTES", 500)
    row = json.dumps({"text": "a" * 2000})
    for name, content in {"a.jsonl": row, "a.json": f"[{row}]", "a.csv": 'text\n"' + "a\n" * 1000}.items():
        assert "begins a row of more than 64 MiB" in refusal(read, name, content)
    assert read("a.json", json.dumps({"data": ROWS * 100})) == TWO * 100
    assert "a conversation above the limit" in refusal(read, "a.csv", f"prompt,completion\na,{'b' * 600}")
    for name, pack in (("a.jsonl.gz", gzip.compress), ("a.jsonl.xz", lzma.compress)):
        assert "200 times its size, which is the limit" in refusal(read, name, pack(b"\n" * 2**22))
    assert read("a.txt.gz", gzip.compress(b"a" * 2**19)) == ["a" * 2**19]


@settings(deadline=None)
@given(
    st.lists(st.sampled_from([b"id", b",", b"text", b"\n", b"\r", b" ", b"\0", b"\xe4", b"\xc3\xa4", b"PAR1", b"{"]))
)
def test_the_short_way_for_small_files_gives_what_the_long_one_does(parts):
    content = b"".join(parts)
    if formats.is_its_document(content, "text", "a.txt", Reading()):
        assert list(formats.read_file(io.BytesIO(content), "text", "a.txt")) == [content]
