"""No process that Tessera starts has a ticket's key in its arguments or its environment."""

from __future__ import annotations

import errno
import sys
from unittest import mock

import pytest

from actors.participant.storage.state_dir import joined_folder
from orchestrator.cli.main import main
from orchestrator.tickets.joining import background, ticket_file
from tests.releases.conftest import FOLDER

TICKET = (FOLDER / "b4e46d0" / "ticket.txt").read_text().strip()
TYPED = ["join", TICKET, "local.threads=1", "--hours", "22-7", "local.device=cpu"]


@pytest.fixture(autouse=True)
def join_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(sys, "orig_argv", ["python", "tessera", *TYPED])
    with mock.patch("orchestrator.tickets.operate.join.join_run", return_value=0) as joined:
        yield joined


def test_a_command_starts_again_with_the_same_ticket_and_settings_also_on_a_full_disk(join_run, tmp_path, monkeypatch):
    assert main(TYPED) == 0
    monkeypatch.setattr(ticket_file, "atomic_write", mock.Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with mock.patch("os.execve") as execve:
        background.start_again()
    assert TICKET not in str(execve.call_args)
    assert main(execve.call_args.args[1][2:]) == 0
    typed, repeated = join_run.call_args_list
    assert repeated.args[:3] == typed.args[:3]
    assert [path.stat().st_mode & 0o777 for path in tmp_path.glob("tessera/tickets/*")] == [0o600]


def test_a_command_in_the_background_gets_no_ticket():
    joined_folder("a-run", "Ada").mkdir(parents=True)
    with mock.patch("subprocess.Popen") as popen:
        background.start_in_background("a-run", "Ada", mock.Mock())
    assert "--ticket-file=" in str(popen.call_args)
    assert TICKET not in str(popen.call_args)


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_a_service_gets_no_ticket(platform):
    with mock.patch.object(sys, "platform", platform):
        unit = background.service_unit("a-run")
    assert "--ticket-file=" in unit
    assert TICKET not in unit


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_file_may_have_the_whole_message(join_run, tmp_path, encoding):
    (tmp_path / "mail").write_text(f"Run this:\r\ntessera join {TICKET}\r\nOlga", encoding)
    assert main(["join", "--ticket-file", "mail"]) == 0
    assert join_run.call_args.args[:2] == (TICKET, [])


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["missing"], "cannot be read"),
        (["cut"], "has 0 complete tickets"),
        (["cut", TICKET], "not both"),
        ([TICKET], "not the ticket itself"),
    ],
)
def test_a_mistake_gets_a_sentence_without_the_secret(tmp_path, capsys, arguments, said):
    (tmp_path / "cut").write_text(TICKET[:-20])
    assert main(["join", "--ticket-file", *arguments]) == 2
    error = capsys.readouterr().err
    assert said in error
    assert TICKET[:40] not in error
