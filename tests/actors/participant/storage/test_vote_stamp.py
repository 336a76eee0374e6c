"""A vote file is known to be a copy however it was copied, and is known to be none after a crash."""

from __future__ import annotations

import os
import shutil
from dataclasses import replace

import pytest

from actors.participant.storage.acceptor_file import AcceptorFile
from tests.actors.participant.storage.test_stable_storage import VOTE

LATER = replace(VOTE, promised=9)


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "own").mkdir()
    write(tmp_path / "own", VOTE)
    return tmp_path / "own"


def write(folder, vote, *, stamps=True):
    AcceptorFile(folder / "vote", "run", stamps=stamps).write(vote)


def read(folder):
    file = AcceptorFile(folder / "vote", "run", stamps=True)
    return file.read(), file.is_copy


def test_a_renamed_folder_is_no_copy_and_a_copy_is_none_after_its_first_vote(folder, tmp_path):
    copy = shutil.copytree(folder, tmp_path / "copy")
    (copy / "vote").touch()
    assert (read(folder.rename(tmp_path / "renamed")), read(copy)) == ((VOTE, False), (VOTE, True))
    write(copy, LATER)
    assert read(copy) == (LATER, False) and len(list(copy.glob("vote.stamp-*"))) == 1


def test_an_old_vote_that_is_written_over_the_same_inode_is_a_copy(folder):
    old = (folder / "vote").read_bytes()
    write(folder, LATER)
    (folder / "vote").write_bytes(old)
    assert read(folder) == (VOTE, True)


@pytest.mark.parametrize(("call", "left"), [(1, VOTE), (2, LATER)], ids=["before the rename", "after it"])
def test_a_crash_in_a_write_leaves_no_doubt(folder, monkeypatch, call, left):
    calls = []

    def fsync(handle):
        calls.append(handle)
        if len(calls) == call:
            raise SystemExit

    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(os, "fsync", fsync)
        write(folder, LATER)
    assert read(folder) == read(folder) == (left, False)


def test_a_vote_without_a_stamp_opens_and_is_a_copy_if_its_times_show_that(folder):
    write(folder, LATER, stamps=False)
    assert read(folder) == (LATER, False)
    os.utime(folder / "vote", (0, 0))
    assert read(folder) == (LATER, True)
