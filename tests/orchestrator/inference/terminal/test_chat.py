"""`tessera chat`."""

from __future__ import annotations

import io
from types import SimpleNamespace

import pytest
from prompt_toolkit.application import create_app_session
from prompt_toolkit.input import create_pipe_input

from orchestrator.cli.main import main
from orchestrator.environment.output.console import PlainConsole
from orchestrator.inference.terminal.chat import converse
from tests.releases.clubs import unpack_club


def conversation(monkeypatch, lines, answer):
    monkeypatch.setattr("sys.stdin", io.StringIO("".join(f"{line}\n" for line in lines)))
    console = PlainConsole(file=io.StringIO())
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


def test_a_failed_again_leaves_the_earlier_answer(monkeypatch):
    asked = []

    def answer(turns, write):
        asked.append([one["content"] for one in turns[1:]])
        if len(asked) == 2:
            raise ValueError("A stage is missing.")
        write("Good")

    conversation(monkeypatch, ["a", "/again", "b"], answer)
    assert asked[-1] == ["a", "Good", "b"]


@pytest.mark.parametrize("typed", ["\x1b[200~one\rtwo\r\rthree\x1b[201~\r", "one\rtwo\r\rthree\r"])
def test_a_text_that_is_pasted_into_a_terminal_is_one_question(monkeypatch, typed):
    asked = []
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    with create_pipe_input() as keyboard, create_app_session(input=keyboard):
        keyboard.send_text(f"{typed}\x04")
        converse(lambda turns, write: asked.append(turns[-1]["content"]), "", PlainConsole(file=io.StringIO()))
    assert asked == ["one\ntwo\n\nthree"]


@pytest.mark.slow
def test_a_chat_on_this_machine_says_when_it_passes_the_context(tmp_path, monkeypatch, capsys):
    model = str(unpack_club("finished", tmp_path)["Olga"] / "model")
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{'word ' * 400}\nCook 3?\n"))
    assert main(["chat", model, "--temperature", "0", "--max-tokens", "2"]) == 0
    first, second = capsys.readouterr().err.splitlines()[-2:]
    assert "longer than the" in first and "did not see the first question" in second
