"""Every account of a machine can read a process's arguments, so no command keeps a secret there."""

import io
import json
import os
import shutil
import subprocess
import sys
from unittest import mock

import pytest

from orchestrator.cli.main import main
from orchestrator.environment.arguments.secret_arguments import HIDDEN, conceal
from orchestrator.environment.installation.import_path import ROOT
from orchestrator.tickets.joining import background
from tests.releases.conftest import FOLDER

TICKET = (FOLDER / "b4e46d0" / "ticket.txt").read_text().strip()
URL = "data.source=https://ada:secret@example.org/text.txt"
SHOWS_ARGUMENTS = """
import json, os, sys, types, psutil
def show():
    print(json.dumps([psutil.Process().cmdline()[2:], sys.argv[1:], sys.orig_argv[2:], list(os.environ)]))
    return 0
sys.modules["orchestrator.cli.main"] = types.SimpleNamespace(main=show)
sys.modules["orchestrator.run.ending.own_process"] = types.SimpleNamespace(prepare_own_process=lambda: None)
from orchestrator.__main__ import main
main()
"""


@pytest.mark.parametrize(
    ("visible", "secret"),
    [
        (["join"], [TICKET, "--up", "10mbit"]),
        (["join"], ["--lan", *(TICKET[start : start + 30] for start in range(0, len(TICKET), 30))]),
        (["doctor"], [TICKET[:-20]]),
        (["slurm", "join"], [TICKET]),
        (["keys", "revoke"], ["tsk-" + "5a" * 32]),
        (["train", "train.steps=3"], [URL, "run_id=a"]),
        (["train"], ["data.source=https://example.org/text.txt?signature=secret"]),
        (["join"], ["mesh.proxy=ada:secret@proxy:3128"]),
        (["generate", "model"], ["--prompt", "Dear diary"]),
        (["train", "data.source=hf://datasets/a/b@main", "checkpoint.url=s3://bucket/run"], []),
    ],
)
def test_a_command_replaces_its_arguments_before_it_begins(tmp_path, visible, secret):
    (tmp_path / "program.py").write_text(SHOWS_ARGUMENTS)
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    printed = subprocess.check_output([sys.executable, tmp_path / "program.py", *visible, *secret], env=environment)
    listed, arguments, original, variables = json.loads(printed)
    assert listed == visible
    assert arguments == original == visible + secret
    assert HIDDEN not in variables, "its children would take them for their own"


@pytest.fixture
def join_run(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with mock.patch("orchestrator.tickets.operate.join.join_run", return_value=0) as joined:
        yield joined


def piped(monkeypatch, text, *arguments):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
    monkeypatch.setattr(sys, "orig_argv", ["python", "tessera", *arguments])
    return main(arguments)


@pytest.mark.parametrize("source", [["-"], ["--ticket-file", "-"]])
def test_a_piped_ticket_joins_and_also_serves_the_next_start(join_run, monkeypatch, source):
    assert piped(monkeypatch, f"-n {TICKET[:70]}\n{TICKET[70:]}\n", "join", *source, URL) == 0
    assert join_run.call_args.args[:2] == (TICKET, [URL])
    with mock.patch("os.execve") as execve:
        background.start_again()
    _, visible, variables = execve.call_args.args
    assert "secret" not in str(visible[:-1]) and visible[-1].startswith("--ticket-file=")
    assert main(visible[2:] + json.loads(variables[HIDDEN])) == 0
    assert join_run.call_args.args[:2] == (TICKET, [URL])


@pytest.mark.parametrize("text", ["", TICKET[:-20]], ids=["empty", "cut"])
def test_a_pipe_without_a_whole_ticket_gets_a_sentence(join_run, monkeypatch, capsys, text):
    assert piped(monkeypatch, text, "join", "-") == 2
    assert "no complete ticket" in capsys.readouterr().err and not join_run.called


def test_the_terminal_answers_questions_after_the_pipe():
    program = (
        "import os, sys; from orchestrator.environment.arguments.secret_arguments import with_piped_tickets;"
        "os.close(os.open(os.ttyname(1), os.O_RDWR));"  # so that it becomes this session's terminal
        "with_piped_tickets(['-']); sys.exit(0 if sys.stdin.isatty() and input() == 'yes' else 1)"
    )
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as typed, open(terminal, "wb") as screen:
        typed.write(b"yes\n")
        options = {"input": TICKET.encode(), "stdout": screen, "cwd": ROOT, "start_new_session": True, "timeout": 60}
        subprocess.run([sys.executable, "-c", program], check=True, **options)


def test_a_command_without_a_secret_stays_whole():
    plain = ["/home/ada/tessera2-dev/bin/python", "-m", "orchestrator", "join", "--hours", "22-7"]
    assert conceal(plain) == (plain, {})


def test_the_script_hides_its_arguments_while_it_installs(tmp_path):
    shutil.copy(ROOT / "scripts" / "join", tmp_path)
    (tmp_path / "_venv.sh").write_text(
        "set -euo pipefail\n"
        f"ensure_venv() {{ cat; {sys.executable} -c 'import psutil; print(psutil.Process().parent().cmdline())'; }}\n"
        "run_for_user() { printf '%s\\n' \"$@\"; cat; }\n"
    )
    given = [TICKET, "a b='$c'"]
    printed = subprocess.check_output([tmp_path / "join", *given], input="piped", text=True)
    listed, *passed_on = printed.splitlines()
    assert "join" in listed and TICKET[:30] not in listed
    assert passed_on == ["orchestrator", "join", *given, "piped"]
