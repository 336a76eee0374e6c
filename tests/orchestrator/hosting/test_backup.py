"""`tessera backup` and `tessera restore`."""

from __future__ import annotations

import shlex
import shutil
import stat
import zipfile

import pytest

from actors.participant.storage.state_dir import state_folder
from orchestrator.config.loading import config_hash
from orchestrator.hosting.folder.club_folder import ClubFolder
from orchestrator.hosting.folder.host_record import Training
from orchestrator.trustee.key_folder import OWNER, KeyFolder
from orchestrator.trustee.members import kept_here
from tests.orchestrator.hosting.homes import Homes
from tests.releases.clubs import site_folder, unpack_club

pytestmark = pytest.mark.connected


def contents():
    files = (one for one in state_folder().rglob("*") if one.is_file() and not one.name.endswith("lock"))
    return {one.relative_to(state_folder()): one.read_bytes() for one in files}


@pytest.fixture
def file(tmp_path):
    return str(tmp_path / "club.backup")


def test_a_host_comes_back_on_another_machine_by_the_printed_command(under_way, capsys, tmp_path, file):
    started = config_hash(under_way.start_host())
    under_way.run(capsys, "backup", file)
    saved = contents()
    (under_way.folders["Olga"] / "chats.jsonl").unlink()
    under_way.folders["Olga"] = tmp_path / "new laptop"
    under_way.folders["Olga"].mkdir()
    under_way.at("Olga")

    command = shlex.split(under_way.run(capsys, "restore", file).splitlines()[-1])
    assert contents() == saved and command[:3] == ["tessera", "host", "--config"]
    paths = [tmp_path / "club.backup", *state_folder().rglob("*")]
    assert not any(stat.S_IMODE(one.stat().st_mode) & 0o077 for one in paths)
    shutil.copy(command[3], "club.yaml")
    assert config_hash(under_way.start_host()) == started


def test_an_old_backup_only_adds_checkpoints(finished, capsys, tmp_path, monkeypatch, file):
    earlier = Homes(unpack_club("training", tmp_path / "earlier"), monkeypatch)
    earlier.at("Ada")
    earlier.run(capsys, "backup", file)
    finished.at("Ada")
    before = contents()
    assert "keeps what it has" in finished.run(capsys, "restore", file)
    after = contents()
    added = after.keys() - before.keys()
    assert before.items() <= after.items() and added and all("kept.checkpoints" in one.parts for one in added)


def test_a_host_who_has_started_anew_before_her_restore_gets_her_club_and_her_key(finished, capsys, file):
    known, key = ClubFolder.find("club").notice, KeyFolder.load(OWNER).key.public
    finished.run(capsys, "backup", file)
    shutil.rmtree(state_folder())
    Training("club", "Olga").identity()
    new = KeyFolder.load_or_create(OWNER).key.public
    assert "has a key that this machine lacks" in finished.run(capsys, "backup", file, code=2)  # under the same name

    finished.run(capsys, "restore", file)
    assert ClubFolder.find("club").notice == known and KeyFolder.load(OWNER).key.public == new
    assert kept_here("club")[0][0].key.public == key
    config, _ = finished.gather(continues=True)
    assert config.checkpoint.owner == str(key)


def test_a_backup_replaces_no_other_file_and_no_key_that_only_it_has(finished, capsys, file):
    assert "no backup" in finished.run(capsys, "backup", "chats.jsonl", code=2)
    finished.run(capsys, "backup", file)
    finished.run(capsys, "backup", file)
    finished.at("Ada")
    assert "has a key that this machine lacks" in finished.run(capsys, "backup", file, code=2)


def flip(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def escape(path):
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("joined/../../../escaped", "x")


@pytest.mark.parametrize(
    "damage", [flip, escape, lambda path: path.write_bytes(path.read_bytes()[:-100]), lambda path: path.write_text("")]
)
def test_a_damaged_backup_changes_nothing(finished, capsys, tmp_path, file, damage):
    finished.run(capsys, "backup", file)
    damage(tmp_path / "club.backup")
    shutil.rmtree(site_folder(finished.folders["Olga"]))
    before = contents()
    assert "Nothing was changed" in finished.run(capsys, "restore", file, code=2)
    assert contents() == before and not list(tmp_path.rglob("escaped"))
