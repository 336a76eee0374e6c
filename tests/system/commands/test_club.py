"""The commands of a club. The one that the last release has stored comes back for them."""

from __future__ import annotations

import json
import re
import shutil

import pytest

from tests.orchestrator.club.homes import write_chats
from tests.ports import free_ports
from tests.releases.clubs import LEVEL_15, PEOPLE, TWO_VERSIONS, command_of, unpack_club
from tests.releases.conftest import FOLDER
from tests.system.commands.ended import STOPPED, end
from tests.system.conftest import HANGS_S

pytestmark = pytest.mark.system
QUESTION = {"messages": [{"role": "user", "content": "Cook 3?"}], "temperature": 0, "max_tokens": 4, "logprobs": True}


def proposed_code(printed):
    return re.search(r"Its code is (\S+)\.", printed)[1]


@pytest.mark.commands("host", "join", "chat", "contribute", "trustee refuse", "pause", "resume", "slurm host", "relay")
def test_a_stored_club_comes_back_and_answers_as_before(ended, tmp_path, in_job):
    unpack_club(LEVEL_15, tmp_path)
    port, relay_port = free_ports(2)
    with ended.homes(*PEOPLE) as club:
        olga, ada, bo = club.friends
        club.consents = False
        for member in club.friends:
            member.command = command_of(member.folder, port)
            member.switch_on()
        club.await_version(1)

        tokens = ada.post("/chat/completions", QUESTION | {"model": "club"})["choices"][0]["logprobs"]["content"]
        expected = json.loads((FOLDER / "56a6b8b9" / "answers.json").read_text())["club:v1"]
        assert [token["logprob"] for token in tokens] == pytest.approx(expected, abs=1e-5)
        assert ada.run("chat", "--max-tokens", "4", "--temperature", "0", typed="Cook 3?\n").strip()

        write_chats(bo.folder / "fixes.jsonl", range(4), "ladle")
        bo.run("contribute", "fixes.jsonl")
        club.wait(lambda: olga.has_said("Bo offers fixes.jsonl"), "the file at the host")
        code = proposed_code(ada.run("trustee", "rule", "trustees"))
        club.wait(lambda: bo.has_said("It is proposed"), "the request at Bo")
        assert "Refused" in bo.run("trustee", "refuse", code)

        bo.run("pause")
        club.wait(lambda: bo.has_said("tessera resume"), "Bo's pause")
        starts = bo.said().count("This machine serves")
        bo.run("resume")
        club.wait(lambda: bo.said().count("This machine serves") > starts, "Bo's return")

        assert end(olga.process, HANGS_S) == STOPPED
        olga.command = ["slurm", *olga.command, f"mesh.relays=['127.0.0.1:{relay_port}']"]
        olga.switch_on()
        club.wait(lambda: olga.has_said("tessera relay"), "the relay's command")
        key = re.search(r"tessera relay (\w+)", olga.said())[1]
        relay = bo.spawn(["relay", key, "--listen", f"127.0.0.1:{relay_port}"], "relay.txt")
        club.wait(lambda: "A member has connected" in bo.said("relay.txt"), "the club at its relay")
        for process in (*(member.process for member in club.friends), relay):
            assert end(process, HANGS_S) in (0, STOPPED)


@pytest.mark.commands(
    *("versions", "backup", "restore", "keys new", "keys list", "keys revoke", "keys confirm", "trustee grant"),
    *("trustee rule", "trustee withdraw", "trustee remove", "trustee forget", "trustee join"),
)
def test_a_member_works_on_her_clubs_files_while_it_is_off(ended, tmp_path):
    unpack_club(TWO_VERSIONS, tmp_path)
    with ended.homes("Ada") as club:
        ada = club.host
        assert len(json.loads(ada.run("versions", "--json"))) == 2
        ada.run("keys", "new", "laptop")
        assert "laptop" in ada.run("keys", "list")
        ada.run("keys", "revoke", "laptop")
        ada.run("keys", "new", "phone")
        ada.run("trustee", "grant", "club", "--tokens", "100")
        assert ada.said("scores.grant")
        for request in (["remove", "Bo"], ["forget", "1"], ["rule", "trustees"]):
            code = proposed_code(ada.run("trustee", *request))
            assert "is withdrawn" in ada.run("trustee", "withdraw", code)
        ada.run("backup", "new.backup")
        shutil.rmtree(ada.folder / ".local")
        ada.run("restore", "new.backup")
        ada.run("keys", "confirm", "phone")
        assert len(json.loads(ada.run("versions", "--json"))) == 2
        shutil.rmtree(ada.folder / ".local" / "state" / "tessera" / "trustees")
        assert proposed_code(ada.run("trustee", "join"))
