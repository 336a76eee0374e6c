"""Pictures in base64 are not learned, and the start says so."""

from __future__ import annotations

import json
import textwrap

import pytest

from orchestrator.data.formats import text
from tests.orchestrator.data.corpus.exports import PICTURE
from tests.orchestrator.data.corpus.reading import read, write

ADDRESS = f"data:image/png;base64,{PICTURE}"
WRAPPED = "\n".join(textwrap.wrap(PICTURE, 76))


@pytest.mark.parametrize(
    ("written", "plain"),
    [
        (f"Bed 2: ![]({ADDRESS}) is wet.", "Bed 2:  is wet."),
        (f'See ![a bean]({ADDRESS} "Title").', "See a bean."),
        (f'A <img alt="x" src="{ADDRESS}" width="3"> B', "A  B"),
        (f"A\n\n[image1]: <{ADDRESS}>\nNext word", "A\n\n\nNext word"),
        (f"src: url(data:font/woff2;charset=utf-8;base64,{PICTURE});", "src: url();"),
        (f'Output "image/png": "{PICTURE}"', 'Output "image/png": ""'),
        (f"A mail\n\n{WRAPPED}\nThe end", "A mail\n\n\nThe end"),
    ],
    ids=range(7),
)
def test_a_picture_is_removed_from_files_rows_and_turns(tmp_path, written, plain):
    for name, content, expected in (
        ("a.md", written, plain),
        ("a.jsonl", {"text": written}, plain),
        ("b.jsonl", {"prompt": "Show it.", "completion": written}, ["Show it.", f"⟦{plain}⟧"]),
    ):
        documents, said = read(write(tmp_path / name, content))
        assert documents == [expected] and f"Removed: embedded pictures (1, first in {name}" in said


def test_twenty_notes_are_not_outweighed_by_one_picture(tmp_path):
    notes = [f"Note {number}\n" for number in range(10, 30)]
    for note in notes:
        write(tmp_path / f"{note.strip()}.md", note)
    write(tmp_path / "picture.md", f"![]({ADDRESS})\n")
    assert read(tmp_path)[0] == notes


@pytest.mark.parametrize("picture", [PICTURE, WRAPPED], ids=["one line", "wrapped"])
def test_a_picture_may_be_larger_than_a_document(tmp_path, monkeypatch, picture):
    monkeypatch.setattr(text, "MAX_DOCUMENT_BYTES", 900)
    path = write(tmp_path / "a.md", f"Before\n![](data:image/png;base64,{picture})\nAfter\n")
    assert "".join(read(path)[0]).split() == ["Before", "After"]


def test_an_answer_about_an_embedded_picture_is_not_learned(tmp_path):
    turns = [{"role": "user", "content": f"This? ![]({ADDRESS})"}, {"role": "assistant", "content": "A bean."}]
    assert read(write(tmp_path / "a.jsonl", json.dumps({"messages": turns})))[0] == [["This?", "A bean."]]
    documents, said = read(write(tmp_path / "a.jsonl", {"prompt": turns[0]["content"], "completion": "A bean."}))
    assert not documents and "1 row with a picture in 'prompt'" in said


def test_a_text_about_such_addresses_stays_as_it_is(tmp_path):
    written = f"Write ![](data:image/png;base64,iVBORw0KGgo...). The hash is {'ab12' * 32}.\n"
    assert read(write(tmp_path / "a.md", written)) == ([written], "")
