"""The commands and flags that messages advise work when they are pasted."""

from __future__ import annotations

import re
import shlex

import pytest

from actors.transport.connections.refusals import Refusals
from orchestrator.cli.main import main
from orchestrator.club import this_machine as club_system
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.member_page.corrections import Corrections
from orchestrator.club.versions.contributions import Contributions
from orchestrator.config.loading import load
from orchestrator.environment.output.standard_streams import standard_console
from tests.orchestrator.club.homes import Homes
from tests.releases.clubs import unpack_club


@pytest.fixture
def homes(tmp_path, monkeypatch):
    return Homes(unpack_club("finished", tmp_path), monkeypatch)


def test_contribute_advises_its_own_flags_for_a_table_of_excel(homes, capsys):
    rows = "".join(f"{number},Die Größe des Beets {number} ist gut für Rüben.\n" for number in range(40))
    (homes.at("Ada") / "beds.csv").write_text(f"id,notes\n{rows}", encoding="cp1252")
    assert main(["contribute", "beds.csv"]) == 2 and "set --encoding" in capsys.readouterr().err
    assert main(["contribute", "beds.csv", "--encoding", "cp1252"]) == 2
    said = capsys.readouterr().err
    assert "--field" in said and "data.field" not in said
    for wrong in ("ascii", "unheard-of"):
        assert main(["contribute", "beds.csv", "--encoding", wrong]) == 2 and wrong in capsys.readouterr().err

    homes.run(capsys, "contribute", "beds.csv", "--encoding", "cp1252", "--field", "notes")
    known = Contributions(ClubFolder.find("club"))
    assert "Größe" in known.path(known.named("beds.csv")).read_text(encoding="utf-8")


def test_the_command_for_a_devices_corrections_works_in_a_home_with_a_space(tmp_path, monkeypatch, capsys):
    (tmp_path / "my home").mkdir()
    homes = Homes(unpack_club("finished", tmp_path / "my home"), monkeypatch)
    homes.at("Ada")
    corrections = Corrections(ClubFolder.find("club").folder)
    corrections.add("ab" * 32, [{"role": "user", "content": "Cook 7?"}], "A ladle.", None)
    (command,) = re.findall("run: tessera (.*)", homes.run(capsys, "contribute"))
    homes.run(capsys, *shlex.split(command))
    assert "my home" in command and not corrections.files()


@pytest.mark.parametrize("verbose", [False, True])
def test_a_member_sees_a_broken_handshake_only_on_request(tmp_path, monkeypatch, caplog, verbose):
    monkeypatch.setattr("orchestrator.tickets.joining.process_system.end_with_terminal", lambda: None)
    config = load(None, ["telemetry.live_page=false", f"telemetry.verbose={verbose}"])
    with standard_console() as console, club_system.ThisMachine("tessera host").command(tmp_path, config, console):
        for reason in ("tls-handshake", "wrong-version"):
            Refusals(lambda *_: None).count(reason, "ConnectionResetError")
    assert "wrong-version" in caplog.text and ("tls-handshake" in caplog.text) == verbose


def test_an_address_of_ipv6_is_printed_as_it_is(capfd):
    with standard_console() as console:
        console.print("--address [2a02:100:1::5]")
    assert "[2a02:100:1::5]" in capfd.readouterr().out
