"""The folder of a participant: one process at a time, and the next one listens at the same port."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from actors.participant.storage import participant_folder
from actors.participant.storage.participant_folder import ParticipantFolder
from actors.participant.storage.state_dir import LOCK
from tests.actors.interface.test_spec import spec


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Two tries to lock, and a state folder of this test."""
    monkeypatch.setattr(participant_folder, "MAX_LOCK_TRIES", 2)
    monkeypatch.setattr(participant_folder, "LOCK_INTERVAL_S", 0.0)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def opened(folder: str = "", *, new_run: bool = False) -> ParticipantFolder:
    """A folder that this process has locked."""
    made = ParticipantFolder(spec(folder=folder))
    asyncio.run(made.open(new_run=new_run))
    return made


def test_a_second_process_of_the_same_participant_is_refused(tmp_path: Path) -> None:
    opened(str(tmp_path / "ann"))
    with pytest.raises(RuntimeError, match=r"another process uses .*ann"):
        opened(str(tmp_path / "ann"))


def test_the_next_process_finds_the_port(tmp_path: Path) -> None:
    folder = ParticipantFolder(spec(folder=str(tmp_path)))
    assert folder.port is None
    folder.save_port(4711)
    assert ParticipantFolder(spec(folder=str(tmp_path))).port == 4711
    (tmp_path / participant_folder.PORT).write_text("damaged")
    assert folder.port is None


def test_a_new_run_deletes_what_an_earlier_one_of_its_name_has_left() -> None:
    folder = ParticipantFolder(spec(folder=""))
    (folder.path / "states").mkdir(parents=True)
    (folder.path / "vote").write_text("old")
    opened(new_run=True)
    assert sorted(path.name for path in folder.path.iterdir()) == sorted([LOCK, folder.scratch.name])


@pytest.mark.parametrize("named", [True, False])
def test_only_a_temporary_folder_is_deleted_after_the_run(tmp_path: Path, named: bool) -> None:
    folder = opened(str(tmp_path / "ann") if named else "")
    (folder.path / "vote").write_text("kept")
    folder.remove()
    assert folder.path.exists() is named and not folder.scratch.exists()


def test_a_process_that_was_refused_deletes_nothing(tmp_path: Path) -> None:
    """Its driver ends it after the refusal, while the other process still uses the folder."""
    folder = opened()
    refused = ParticipantFolder(spec(folder=""))
    with pytest.raises(RuntimeError, match="another process uses"):
        asyncio.run(refused.open(new_run=True))
    refused.remove()
    assert folder.scratch.exists()


@pytest.mark.parametrize("names", [{"run_id": "../x"}, {"name": "../../x"}, {"name": "/x"}])
def test_a_name_cannot_lead_out_of_the_state_folder(names: dict[str, str]) -> None:
    with pytest.raises(ValueError, match="cannot name a folder"):
        ParticipantFolder(replace(spec(folder=""), **names))  # type: ignore[arg-type]


def test_a_file_that_a_dying_shard_still_writes_is_deleted_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(participant_folder, "REMOVAL_INTERVAL_S", 0.0)
    folder, delete, late = opened(), shutil.rmtree, ["states"]

    def delete_while_a_shard_writes(path: Path, *, ignore_errors: bool) -> None:
        delete(path, ignore_errors=ignore_errors)
        if path == folder.path and late:
            (path / late.pop()).mkdir(parents=True)

    monkeypatch.setattr(shutil, "rmtree", delete_while_a_shard_writes)
    folder.remove()
    assert not late and not folder.path.exists()


def refuse_locks(monkeypatch: pytest.MonkeyPatch, below: Path) -> None:
    """Let a folder answer as Lustre does without its option `flock`."""
    flock = fcntl.flock

    def answer(file: Any, operation: int) -> None:
        handle = file if isinstance(file, int) else file.fileno()
        if Path(os.readlink(f"/proc/self/fd/{handle}")).is_relative_to(below):
            raise OSError(errno.ENOSYS, "Function not implemented")
        flock(file, operation)

    monkeypatch.setattr(fcntl, "flock", answer)


def test_ranks_meet_in_a_private_folder_with_locks_if_home_and_tmpdir_have_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse_locks(monkeypatch, tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    folder = opened(str(tmp_path / "ann"))
    place = Path(folder.new_rendezvous()).parent
    assert not place.is_relative_to(tmp_path) and place.stat().st_mode & 0o777 == 0o700
    folder.remove()
    assert not place.exists()


def test_the_rendezvous_of_earlier_shards_and_of_a_killed_process_is_deleted(tmp_path: Path) -> None:
    killed = opened(str(tmp_path / "ann"))
    places = [Path(killed.new_rendezvous()).parent for _ in range(2)]
    assert [place.exists() for place in places] == [False, True]
    killed._lock.release()
    opened(str(tmp_path / "ann"))
    assert not places[1].exists()


def test_a_machine_without_any_locks_is_told_what_to_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = opened(str(tmp_path / "ann"))
    refuse_locks(monkeypatch, Path("/"))
    with pytest.raises(OSError, match=r"file locks, and none of .*/dev/shm.*Set TMPDIR"):
        folder.new_rendezvous()


def test_the_next_process_deletes_a_snapshot_that_a_kill_has_cut_off(tmp_path: Path) -> None:
    states = tmp_path / "states"
    states.mkdir()
    whole = states / "stage-0-timeline-0-commit-10.state"
    whole.touch()
    (states / ".stage-0-timeline-0-commit-20.state.k3x9.tmp").touch()
    opened(str(tmp_path))
    assert list(states.iterdir()) == [whole]
