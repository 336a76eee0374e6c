"""`tessera write`: what a model writes is kept only if its source supports it."""

from __future__ import annotations

import json
from unittest.mock import patch

import pytest

from orchestrator.cli.main import main
from orchestrator.club.writing.writer import Statement, statements, write_questions
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.inference.evaluation.subjects import LocalSubject
from tests.orchestrator.club.homes import write_chats
from tests.orchestrator.data.chat.models import model_folder
from tests.sharding.pretrained.models import save_model

FERRY = "The ferry to Orlo is called the Patient Gull."


def test_a_text_is_divided_into_sentences_without_its_headings():
    text = f"# Boats\n\n{FERRY} Dr. Quill has steered it\nsince 1999. It costs 2.50 crowns a ride!"
    text += "\n\n渡船的名字叫耐心的海鸥。票价是两个半克朗。"
    found = list(statements(text.encode()))
    assert [one.text for one in found[:3]] == [
        FERRY,
        "Dr. Quill has steered it since 1999.",
        "It costs 2.50 crowns a ride!",
    ]
    assert (found[1].context, len(found)) == (FERRY, 5)


@pytest.mark.parametrize(
    ("reply", "is_kept"),
    [
        ("Question: What is the ferry to Orlo called?\nAnswer: the Patient Gull", True),
        ("Question: What is the ferry to Orlo called?\nAnswer: the Swift Heron", False),
        ("Question: Who rebuilt the old mill?\nAnswer: Patient Gull", False),
        ("Question: Is the ferry called Patient Gull?\nAnswer: Patient Gull", False),
        ("I cannot help with that.", False),
    ],
)
def test_a_question_needs_the_subject_and_the_answer_of_its_sentence(reply, is_kept):
    written = write_questions([Statement(FERRY)], lambda prompts: [reply] * len(prompts))
    assert [row[-1]["content"] for row in written.rows] == [FERRY] * is_kept and written.attempts == 3


@pytest.mark.slow
def test_the_command_writes_marked_rows_that_a_tuning_reads_and_overwrites_nothing(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    save_model(model_folder(tmp_path / "model"), "llama 2", vocab_size=512, max_position_embeddings=2048)
    write_chats(tmp_path / "fixes.jsonl", [3], "ladle")
    (tmp_path / "prompts.txt").write_text("Hello?\n\nWhy?\n")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    assert main(["write", "prompts.txt", "--prompts"]) == 2 and "--model" in capsys.readouterr().err
    assert main(["write", "prompts.txt", "--prompts", "--model", "./model"]) == 0
    assert len(list(open_corpus(DataConfig("prompts.model-written.jsonl")))) == 2
    reply = "Question: What does cook 3 have?\nAnswer: a ladle"
    with patch.object(LocalSubject, "answer", lambda self, questions, advance: [reply] * len(questions)):
        assert main(["write", "fixes.jsonl", "--model", "./model"]) == 0
        assert main(["write", "fixes.jsonl", "--model", "./model"]) == 2
    printed = capsys.readouterr()
    assert "tessera contribute /" in printed.out and "may have your edits" in printed.err
    assert json.loads((tmp_path / "fixes.model-written.jsonl").read_text())["written_by"] == "model"
    (row,) = open_corpus(DataConfig("fixes.model-written.jsonl"))
    assert [one["content"] for one in row.messages] == ["What does cook 3 have?", "The cook 3 has a ladle."]
