"""A restore undoes no revocation that it can know of, and leaves API keys off until they are confirmed."""

from __future__ import annotations

import shutil

import pytest

from actors.inference.serving_driver import StoredSpentScores
from actors.participant.storage.state_dir import state_folder
from orchestrator.cli.main import main
from orchestrator.club.folder.host_record import Training
from orchestrator.club.member_page.access import stored_key
from orchestrator.inference.gateway.keys import KeyFile
from tests.releases.conftest import FOLDER

NOTHING_NEW = "has all that is in the backup"


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)

    def command(line):
        capsys.readouterr()
        assert main(line.split()) == 0
        return capsys.readouterr().out

    return command


@pytest.fixture
def keys(run):
    """The backup `b` has `laptop` and `phone`, and `old` as revoked. `laptop` was revoked after it."""
    file = KeyFile()
    for name in ("old", "laptop", "phone"):
        file.create(name)
    file.revoke("old")
    run("backup b")
    file.revoke("laptop")
    return file


def working():
    return sorted(KeyFile().valid().values())


def test_after_a_lost_disk_a_key_works_only_once_it_is_confirmed(run, keys):
    shutil.rmtree(state_folder())
    said = run("restore b")
    assert working() == []
    assert "laptop, phone" in said and "`tessera keys confirm laptop`" in said
    assert NOTHING_NEW not in said and "old" not in said
    run("keys confirm phone")
    run("restore b")
    assert working() == ["phone"] and run("keys list").count("confirm") == 1
    run("keys revoke laptop")
    assert [main(["keys", "confirm", name]) for name in ("laptop", "old", "unknown")] == [2, 2, 2]
    assert working() == ["phone"]


def test_a_page_does_not_wait_for_the_confirmation_of_its_links_key(run, tmp_path):
    lost = stored_key(tmp_path, KeyFile(), "home")
    run("backup b")
    shutil.rmtree(state_folder())
    run("restore b")
    assert stored_key(tmp_path, KeyFile(), "home") != lost and working() == ["home-2"]


def test_a_stored_key_that_awaits_its_confirmation_stays_off():
    file = KeyFile(str(FOLDER / "restored_api_keys.json"))
    assert [key.name for key in file.read()] == ["laptop", "phone"] and list(file.valid().values()) == ["phone"]


@pytest.mark.parametrize("content", [b"", b"\0" * 300, b"\xff{"])
def test_a_damaged_file_of_keys_is_replaced(run, keys, content):
    keys.path.write_bytes(content)
    said = run("restore b")
    assert working() == [] and "was damaged" in said and "laptop, phone" in said


def test_what_a_damaged_file_still_shows_as_revoked_stays_so(run, keys):
    remains = keys.path.read_bytes()[:-40]
    keys.path.write_bytes(remains)
    said = run("restore b")
    (copy,) = state_folder().glob("*.damaged-*")
    assert main(["keys", "confirm", "laptop"]) == 2 and main(["keys", "confirm", "phone"]) == 0
    assert working() == ["phone"] and copy.read_bytes() == remains and str(copy) in said


def test_an_old_backup_revives_no_key_of_a_whole_file(run, keys):
    assert NOTHING_NEW in run("restore b") and working() == ["phone"]


def test_a_newer_backup_revokes_the_keys_of_an_old_state_directory(run, keys):
    run("backup newer")
    shutil.rmtree(state_folder())
    run("restore b")
    run("keys confirm laptop")
    run("keys confirm phone")
    assert "now also here: laptop." in run("restore newer") and working() == ["phone"]


def test_keys_that_are_not_taken_are_named(run, keys):
    shutil.rmtree(state_folder())
    keys.create("new")
    assert "were not taken: laptop, phone." in run("restore b") and working() == ["new"]


@pytest.mark.parametrize("side", ["backup", "machine"])
def test_a_file_of_a_later_release_is_neither_taken_nor_replaced(run, keys, side):
    whole = keys.path.read_bytes()
    keys.path.write_bytes(whole.replace(b"keys/1", b"keys/2"))
    if side == "backup":
        run("backup b")
        keys.path.write_bytes(whole)
    before = keys.path.read_bytes()
    assert "API keys were not taken" in run("restore b") and keys.path.read_bytes() == before


@pytest.mark.parametrize(
    ("here", "left", "is_told"),
    [(None, 70, True), (b"", 70, True), (b"\0\0\0", 70, True), (b"5\n", 70, False), (b"90\n", 10, False)],
)
def test_a_grant_has_spent_the_higher_of_both_counts(run, here, left, is_told):
    scores = StoredSpentScores()
    scores.spend("g", 30, 100)
    run("backup b")
    path = state_folder() / "grants" / "g"
    path.unlink()
    if here is not None:
        path.write_bytes(here)
    assert ("the scores of 1 grant" in run("restore b")) == is_told
    assert scores.spend("g", 0, 100) == left


@pytest.fixture
def host(run):
    training = Training("club", "Olga")
    training.identity()
    for name in ("Ada", "Bo", "Cy"):
        training.invite(name)
    training.revoke("Cy")
    run("backup b")
    return training


def test_a_restored_host_hears_which_tickets_she_accepts(run, host):
    shutil.rmtree(state_folder())
    said = run("restore b")
    assert "the tickets of Ada, Bo." in said and "`tessera revoke club NAME`" in said and "later removals" in said


def test_a_ticket_that_a_backup_adds_comes_with_its_revocation(run, host):
    for kind in ("tickets", "revoked"):
        (host.folder / f"{kind}.names" / "Cy").unlink()
    host.revoke("Bo")
    run("restore b")
    assert host.invited() == ["Ada"]


def test_a_member_whose_damaged_log_is_replaced_hears_that_removals_may_be_missing(run, host):
    (host.folder / "club.json").write_text("{}")
    run("backup b")
    (host.folder / "club.json").write_text("")
    assert "later removals" in run("restore b")
