"""`limits.state_dir` moves a member's large files, and later commands find them."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from orchestrator.club.folder.state_disk import make_kept_folder, place_state
from orchestrator.config.run_config import ConfigError

SNAPSHOT = "Ada/states/one.state"
CHECKPOINT = "kept.checkpoints/c1/part.distcp"


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / "home" / "club" / "Ada"
    for name in (SNAPSHOT, CHECKPOINT, "Ada/identity.key"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    return folder


def files_in(folder):
    return {path.name for path in folder.rglob("*") if path.is_file() and path.resolve().is_relative_to(folder)}


def is_whole(folder):
    return all((folder / name).read_text() == name for name in (SNAPSHOT, CHECKPOINT))


def test_large_files_move_from_disk_to_disk_and_keys_stay(folder, tmp_path):
    for disk in ("first", "first", "second", ""):
        place_state(folder, disk and str(tmp_path / disk))
        assert is_whole(folder) and files_in(folder) == {"identity.key"}
    assert (files_in(tmp_path / "first"), files_in(tmp_path / "second")) == (set(), {"one.state", "part.distcp"})


def test_checkpoints_that_begin_later_go_to_the_same_disk(folder, tmp_path):
    shutil.rmtree(folder / "kept.checkpoints")
    place_state(folder, str(tmp_path / "disk"))
    assert not (folder / "kept.checkpoints").exists()
    make_kept_folder(folder)
    assert (folder / "kept.checkpoints").resolve().is_relative_to(tmp_path / "disk")


def test_a_missing_disk_is_named_and_a_purged_one_is_used_again(folder, tmp_path):
    disk = tmp_path / "disk"
    place_state(folder, str(disk))
    shutil.rmtree(disk)
    for call in (
        lambda: place_state(folder, ""),
        lambda: place_state(folder, str(disk)),
        lambda: make_kept_folder(folder),
    ):
        with pytest.raises(ConfigError, match=f"{disk}, which this machine does not have"):
            call()
    disk.mkdir()
    place_state(folder, "")
    assert (folder / "kept.checkpoints").is_dir() and (folder / "Ada/states").is_dir()


@pytest.mark.parametrize("failing", [(shutil, "copytree"), (Path, "rename"), (Path, "symlink_to")])
def test_a_move_that_fails_loses_nothing(folder, tmp_path, monkeypatch, failing):
    def full(*_, **__):
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched, pytest.raises(ConfigError, match="No space left"):
        patched.setattr(*failing, full)
        place_state(folder, str(tmp_path / "disk"))
    make_kept_folder(folder)  # as the host's command does first
    place_state(folder, str(tmp_path / "disk"))
    assert is_whole(folder) and files_in(folder) == {"identity.key"}


def test_a_place_inside_the_folder_is_refused(folder):
    with pytest.raises(ConfigError, match="inside a folder that would move"):
        place_state(folder, str(folder / "kept.checkpoints"))
