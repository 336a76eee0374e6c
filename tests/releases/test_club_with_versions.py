"""All that the club of release e267680 has stored opens. `tests/system/test_club_versions.py` lets it train on."""

from __future__ import annotations

import json
import shutil

import pytest

from actors.participant.storage.state_dir import state_folder
from checkpoint.format.seal import OWNER
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.member_page.conversations import Conversations
from orchestrator.club.versions.feedback import Feedback
from orchestrator.trustees.key_folder import KeyFolder
from tests.orchestrator.club.homes import Homes
from tests.releases.clubs import HOST, PEOPLE, TWO_VERSIONS, site_folder, unpack_club

REQUEST = "4dus-pi24-3dcs-zynp-s5e7"


@pytest.fixture
def homes(tmp_path, monkeypatch):
    return Homes(unpack_club(TWO_VERSIONS, tmp_path), monkeypatch)


def check_what_ada_has(homes, capsys):
    folder = site_folder(homes.at("Ada"))
    own = Conversations(folder, "")
    assert own.titles() == {"first": "Cook 3?"}
    last = own.load("first").exchanges[-1]
    assert (last.question, last.answers[last.chosen].text) == ("And in Zürich?", "A hat.")
    assert "The cook 3 has a ladle." in str(Feedback(folder).items())
    assert [one["number"] for one in json.loads(homes.run(capsys, "versions", "--json"))] == [1, 2]


def test_a_conversation_and_a_correction_open_also_from_the_backup(homes, capsys):
    check_what_ada_has(homes, capsys)
    key = KeyFolder.load("Ada").key.public
    shutil.rmtree(state_folder())
    assert "tessera join" in homes.run(capsys, "restore", "club.backup")
    check_what_ada_has(homes, capsys)
    assert KeyFolder.load("Ada").key.public == key


def test_all_know_the_replaced_key_as_a_trustee(homes):
    keys, known = set(), []
    for name in PEOPLE:
        homes.at(name)
        keys.add(str(KeyFolder.load(OWNER if name == HOST else name).key.public))
        known.append(ClubFolder.find("club").notice.charters)
    assert all(set(charters[-1].trustees) == keys != set(charters[0].trustees) for charters in known)


def test_the_accepted_file_the_offered_one_and_the_open_request_are_still_there(homes, capsys):
    lines = homes.run(capsys, "contribute").splitlines()
    assert any("garden.jsonl" in one and "accepted" in one for one in lines)
    assert any("kitchen.jsonl" in one and "waits for the host" in one for one in lines)
    homes.at("Bo")
    assert REQUEST in homes.run(capsys, "trustee", "approve", code=1)
    homes.run(capsys, "trustee", "approve", "--request", REQUEST)
    assert "No request waits" in homes.run(capsys, "trustee", "approve", code=1)
