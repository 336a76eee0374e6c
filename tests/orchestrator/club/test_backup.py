"""`tessera backup` and `tessera restore`."""

from __future__ import annotations

import errno
import os
import random
import shlex
import shutil
import stat
import zipfile
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from actors.participant.storage.state_dir import state_folder
from checkpoint.format.seal import OWNER
from orchestrator.club import backup
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.remembered import remembered_join
from orchestrator.club.folder.stored_state import HOST_CONFIG
from orchestrator.club.host_config import remembered_for
from orchestrator.club.log.voter_file import FILE as VOTES
from orchestrator.club.member_page.conversations import Conversation, Conversations
from orchestrator.config.loading import config_hash
from orchestrator.trustees.key_folder import KeyFolder
from orchestrator.trustees.members import kept_here
from tests.orchestrator.club.homes import Homes
from tests.releases.clubs import site_folder, unpack_club

pytestmark = pytest.mark.connected


def contents():
    files = (one for one in state_folder().rglob("*") if one.is_file() and not one.name.endswith("lock"))
    # An empty file of votes is the mark that a restore leaves beside a key.
    files = (one for one in files if one.name != VOTES or one.stat().st_size)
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
    assert contents() == saved and command == ["tessera", "host"]
    paths = [tmp_path / "club.backup", *state_folder().rglob("*")]
    assert not any(stat.S_IMODE(one.stat().st_mode) & 0o077 for one in paths)
    shutil.copy(remembered_for(None, []).folder / HOST_CONFIG, "club.yaml")
    assert config_hash(under_way.start_host()) == started


def test_a_guest_is_told_one_word_and_not_her_ticket(finished, capsys, file):
    backup.remember_command(folder := site_folder(finished.at("Ada")), ["join", "tessera1-secret", "limits.disk_gb=9"])
    finished.run(capsys, "backup", file)
    shutil.rmtree(state_folder())
    said = finished.run(capsys, "restore", file)
    assert said.splitlines()[-1] == "tessera join" and "secret" not in said

    shutil.copytree(folder, folder.parents[1] / "choir" / "Ada")
    assert backup.command_line(folder) == "tessera join club/Ada"
    assert remembered_join("club/Ada", []) == ("tessera1-secret", ["limits.disk_gb=9"])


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


@pytest.mark.slow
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


def escape(path):
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("joined/../../../escaped", "x")


def empty_index(path):
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(backup.INDEX, "[]")
        archive.writestr("api-keys.json", "{}")


@pytest.mark.parametrize("damage", [escape, empty_index, lambda path: path.write_text("")])
def test_a_file_that_is_no_backup_changes_nothing(finished, capsys, tmp_path, file, damage):
    finished.run(capsys, "backup", file)
    damage(tmp_path / "club.backup")
    shutil.rmtree(site_folder(finished.folders["Olga"]))
    before = contents()
    assert "Nothing was changed" in finished.run(capsys, "restore", file, code=2)
    assert contents() == before and not list(tmp_path.rglob("escaped"))


def lose_and_restore(homes, capsys, file, code=0):
    shutil.rmtree(state_folder())
    return homes.run(capsys, "restore", file, code=code)


def test_people_whose_names_look_like_files_of_a_process_stay_revoked(finished, capsys, file):
    names = ["Sherlock", "lock", "offload", "x.log", "x.tmp"]
    for name in names:
        Training.find("club").revoke(name)
    finished.run(capsys, "backup", file)
    with zipfile.ZipFile(file) as archive:
        assert [one for one in archive.namelist() if one.endswith("lock") and "revoked" not in one] == []
    lose_and_restore(finished, capsys, file)
    assert sorted(Training.find("club").revoked()) == names


def test_a_linked_folder_is_followed_and_a_missing_disk_replaces_no_backup(finished, capsys, tmp_path, file):
    saved = contents()
    kept = site_folder(finished.folders["Olga"]) / "kept.checkpoints"
    disk = kept.rename(tmp_path / "disk")
    kept.symlink_to(disk)
    (disk / "circle").symlink_to(disk)
    finished.run(capsys, "backup", file)
    assert "cannot be the backup" in finished.run(capsys, "backup", str(next(disk.glob("t0*")) / "b"), code=2)
    shutil.rmtree(disk)
    assert f"is a link to {disk}" in finished.run(capsys, "backup", file, code=2)
    lose_and_restore(finished, capsys, file)
    assert contents() == saved


@pytest.mark.slow
def test_each_flipped_bit_gives_a_whole_restore_or_names_what_is_missing(finished, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda handle: None)
    path = tmp_path / "club.backup"
    backup.write_backup(path)
    saved, whole = contents(), path.read_bytes()
    with zipfile.ZipFile(path) as archive:
        headers = [one.header_offset + place for one in archive.infolist() for place in range(30 + len(one.filename))]
        parts = range(len(whole)), headers, range(archive.start_dir, len(whole)), range(len(whole) - 22, len(whole))
    rng = random.Random(0)
    outcomes = set()
    for number in range(200):
        data = bytearray(whole)
        data[rng.choice(parts[number % 4])] ^= 1 << rng.randrange(8)
        path.write_bytes(data)
        shutil.rmtree(state_folder())
        named = []
        try:
            backup.restore_backup(path)
        except backup.PartlyRestoredError as error:
            named = error.missing
        back = contents()
        lacking = {one.as_posix() for one in saved.keys() - back.keys()}
        assert back.items() <= saved.items() and lacking <= set(named) and len(lacking) <= 1, number
        outcomes.add(len(lacking))
    assert outcomes == {0, 1}


def test_a_backup_that_is_cut_off_gives_its_beginning_and_says_so(finished, capsys, tmp_path, file):
    saved = contents()
    finished.run(capsys, "backup", file)
    os.truncate(file, os.path.getsize(file) - 100)
    lose_and_restore(finished, capsys, file)
    assert contents() == saved
    os.truncate(file, os.path.getsize(file) // 2)
    assert "Its end is missing" in lose_and_restore(finished, capsys, file, code=2)
    assert contents() and contents().items() < saved.items()


def test_emptied_files_are_mended_but_no_vote(finished, capsys, file):
    finished.run(capsys, "backup", file)
    saved = contents()
    site = site_folder(finished.folders["Olga"])
    for name in ("notice.json", "Olga/identity.key", "Olga/vote"):
        (site / name).write_bytes(b"")
    assert "notice.json was damaged" in finished.run(capsys, "restore", file)
    assert [one.name for one, data in contents().items() if data != saved[one]] == ["vote"]


def test_conversations_come_back_in_their_order(finished, capsys, file):
    own = Conversations(site_folder(finished.folders["Olga"]), "")
    for day, name in enumerate("bca"):
        own.save(name, Conversation(exchanges=[{"question": name, "answers": []}]))
        os.utime(next(state_folder().rglob(f"{name}.json")), (1e9 + day * 86_400,) * 2)
    finished.run(capsys, "backup", file)
    lose_and_restore(finished, capsys, file)
    assert list(own.titles()) == ["a", "c", "b"]


def test_a_stick_that_cannot_take_the_backup_is_named_and_keeps_the_earlier_one(
    finished, capsys, tmp_path, monkeypatch
):
    (stick := tmp_path / "stick").mkdir()
    file = stick / "club.backup"
    assert "Is the disk connected?" in finished.run(capsys, "backup", str(stick / "gone" / "b"), code=2)
    (stick / ".club.backup.killed.tmp").write_text("half")
    finished.run(capsys, "backup", str(file))
    earlier = file.read_bytes()

    def refusal():
        said = finished.run(capsys, "backup", str(file), code=2)
        assert list(stick.iterdir()) == [file] and file.read_bytes() == earlier and ".tmp" not in said
        return said

    with monkeypatch.context() as patched:
        patched.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=len(earlier) // 2))
        assert "beside the earlier one" in refusal()
    with monkeypatch.context() as patched:
        patched.setattr(backup, "FAT_BYTES", 1000)
        mount = SimpleNamespace(mountpoint=str(stick), fstype="vfat")
        patched.setattr(backup.psutil, "disk_partitions", lambda all: [mount])
        assert "exFAT" in refusal()
    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        assert f"{file} cannot be written: No space" in refusal()
    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", Mock(side_effect=OSError(errno.EFBIG, "File too large")))
        assert "FAT32" in refusal()


def test_a_share_without_permissions_keeps_the_backup(finished, capsys, monkeypatch, file):
    monkeypatch.setattr(os, "chmod", Mock(side_effect=OSError(errno.EOPNOTSUPP, "Operation not supported")))
    finished.run(capsys, "backup", file)
    assert zipfile.is_zipfile(file)


def test_an_older_backup_completes_a_damaged_one(finished, capsys, tmp_path, file):
    finished.at("Olga")
    finished.run(capsys, "backup", file)
    saved = contents()
    data = (tmp_path / "club.backup").read_bytes()
    (tmp_path / "damaged.backup").write_bytes(data[: len(data) // 2])
    shutil.rmtree(state_folder())
    finished.run(capsys, "restore", str(tmp_path / "damaged.backup"), code=2)
    finished.run(capsys, "restore", file)
    assert contents() == saved


def test_a_file_that_is_replaced_during_a_backup_is_there_by_its_successor(finished, tmp_path):
    folder = site_folder(finished.at("Ada"))
    (folder / "z-1.state").write_text("old")

    def replace_it(done, total):
        if (folder / "z-1.state").exists():
            (folder / "z-1.state").rename(folder / "z-2.state")

    backup.write_backup(tmp_path / "club.backup", replace_it)
    with zipfile.ZipFile(tmp_path / "club.backup") as archive:
        names = archive.namelist()
    assert len(set(names)) == len(names) and [one[-9:] for one in names if "/z-" in one] == ["z-2.state"]


def test_a_backup_that_is_interrupted_leaves_the_earlier_one_and_nothing_else(finished, tmp_path):
    finished.at("Ada")
    (stick := tmp_path / "stick").mkdir()
    backup.write_backup(stick / "club.backup")
    earlier = (stick / "club.backup").read_bytes()
    with pytest.raises(KeyboardInterrupt):
        backup.write_backup(stick / "club.backup", Mock(side_effect=[None, KeyboardInterrupt]))
    assert [one.read_bytes() for one in stick.iterdir()] == [earlier]
