"""`tessera chat`."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from orchestrator.cli.chat import converse
from orchestrator.cli.main import main
from tests.releases.clubs import unpack_club


def conversation(monkeypatch, lines, answer):
    monkeypatch.setattr("sys.stdin", io.StringIO("".join(f"{line}\n" for line in lines)))
    console = Console(file=io.StringIO())
    return converse(answer, "Be brief.", console), console.file.getvalue()


def test_each_answer_sees_the_turns_before_it(monkeypatch):
    asked = []

    def answer(turns, write):
        asked.append([one["content"] for one in turns[1:]])
        write(f"\x1b[2J{len(asked)}")

    code, printed = conversation(monkeypatch, ["/again", "a", "", "b", "/again", "/new", "c"], answer)
    said = "\x1b[2J1"
    assert asked == [["a"], ["a", said, "b"], ["a", said, "b"], ["c"]]
    assert code == 0 and "\x1b" not in printed and len(printed.splitlines()) == 4


def test_a_refused_question_is_taken_back_and_ctrl_c_keeps_what_was_written(monkeypatch, capsys):
    asked = []

    def answer(turns, write):
        asked.append([one["content"] for one in turns[1:]])
        if turns[-1]["content"] == "long":
            raise ValueError("Too long.")
        write("Half")
        raise KeyboardInterrupt

    assert conversation(monkeypatch, ["long", "a", "b"], answer)[0] == 1
    assert asked[-1] == ["a", "Half", "b"] and capsys.readouterr().err == "Too long.\n"


@pytest.mark.slow
def test_the_first_answer_of_a_model_on_this_machine_is_that_of_generate(tmp_path, monkeypatch, capsys):
    model = str(unpack_club("finished", tmp_path)["Olga"] / "model")
    options = [model, "--temperature", "0", "--max-tokens", "6"]
    assert main(["generate", *options, "--chat", "--prompt", "Cook 3?"]) == 0
    generated = capsys.readouterr().out
    monkeypatch.setattr("sys.stdin", io.StringIO("Cook 3?\n"))
    assert main(["chat", *options]) == 0
    assert generated.strip() and capsys.readouterr().out.strip() == generated.strip()
