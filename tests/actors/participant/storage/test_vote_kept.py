"""The acceptor state is on disk before it is sent, and what happens if the disk fails."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from actors.participant.storage.acceptor_file import AcceptorFile
from actors.participant.storage.stable_storage import ACCEPTOR, BEGAN, BINDING, StableStorage
from actors.run_events.base import RunEvent
from actors.run_events.storage import AcceptorStateLost, AcceptorStateNotSaved, AcceptorStateSaved
from actors.steps.consensus.acceptor_state import AcceptorState
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Accept, Accepted, Decided, DecisionRequest, Prepare
from actors.steps.consensus.proof import Proof
from actors.steps.shared.effects import Send
from checkpoint.storage import atomic_file
from tests.worlds.steps.world import StepWorld

DECISION = Decision(4, 2, (Voter("aa", 3, "one", 0),), 7)


def vote(promised: int) -> AcceptorState:
    return AcceptorState(3, 1, 5, promised, None, DECISION)


def storage(folder: Path, run_id: str = "run") -> tuple[StableStorage, list[RunEvent]]:
    said: list[RunEvent] = []
    kept = StableStorage(folder, run_id, "one", said.append)
    kept.begin()
    return kept, said


def test_the_next_process_finds_the_newest_state(tmp_path: Path) -> None:
    kept, said = storage(tmp_path)
    for promised in (2, 5, 8):
        kept.save(vote(promised))
    again, _ = storage(tmp_path)
    assert again.acceptor_state() == vote(8) and not kept.stale
    assert sorted(path.name for path in tmp_path.iterdir()) == [BEGAN, ACCEPTOR] and said == []


def test_a_state_is_fsynced_before_it_replaces_the_older_one_and_the_folder_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A power failure at any moment leaves the older state or the newer one."""
    done: list[str] = []
    flushed, renamed = os.fsync, os.replace

    def fsync(handle: int) -> None:
        done.append("folder" if stat.S_ISDIR(os.fstat(handle).st_mode) else "file")
        flushed(handle)

    def replace(old: str, new: str) -> None:
        done.append("rename")
        renamed(old, new)

    monkeypatch.setattr(atomic_file.os, "fsync", fsync)
    monkeypatch.setattr(atomic_file.os, "replace", replace)
    AcceptorFile(tmp_path / ACCEPTOR, "run").write(vote(2))
    assert done == ["file", "rename", "folder"]


def test_a_deleted_state_does_not_return_after_a_power_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = AcceptorFile(tmp_path / ACCEPTOR, "run")
    file.write(vote(2))
    done: list[bool] = []
    flushed = os.fsync

    def fsync(handle: int) -> None:
        done.append((tmp_path / ACCEPTOR).exists())
        flushed(handle)

    monkeypatch.setattr(atomic_file.os, "fsync", fsync)
    file.delete()
    assert done == [False], "the folder, after the file is gone"
    file.delete()
    assert file.read() is None


def test_on_a_full_disk_a_participant_keeps_its_votes_and_gives_no_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(handle: int) -> None:
        raise OSError(28, "No space left on device")

    kept, said = storage(tmp_path)
    kept.save(vote(2))
    binding = (Accepted(5, 5, 3), Prepare(5, 5, 2), Accept(5, 5, DECISION), Decided(DECISION, Proof(2, 5, {0: b""})))
    with monkeypatch.context() as patch:
        patch.setattr(atomic_file.os, "fsync", full)
        kept.save(vote(5))
        assert not any(map(kept.may_send, binding)) and kept.may_send(DecisionRequest(4))
    assert kept.acceptor_state() == vote(2)
    assert [type(event) for event in said] == [AcceptorStateNotSaved] and "No space left" in said[0].sentence
    assert all(map(kept.may_send, binding)) and kept.acceptor_state() == vote(5), "the disk has room again"
    assert said[1:] == [AcceptorStateSaved("one")]


def test_the_state_of_another_run_or_of_a_run_that_has_not_begun_is_ignored(tmp_path: Path) -> None:
    kept, _ = storage(tmp_path)
    kept.save(vote(2))
    assert storage(tmp_path, "another")[0].acceptor_state() is None
    (tmp_path / BEGAN).unlink()
    fresh = StableStorage(tmp_path, "run", "one", lambda event: None)
    assert not fresh.began and fresh.acceptor_state() is None


def test_the_file_of_the_run_s_begin_is_private(tmp_path: Path) -> None:
    kept, _ = storage(tmp_path)
    assert kept.began and (tmp_path / BEGAN).stat().st_mode & 0o077 == 0


def test_a_state_that_cannot_be_read_is_lost_and_reported(tmp_path: Path) -> None:
    (tmp_path / ACCEPTOR).mkdir()
    kept, said = storage(tmp_path)
    assert kept.acceptor_state() is None
    (event,) = said
    assert isinstance(event, AcceptorStateLost) and "cannot be read" in event.reason


def test_the_others_continue_while_a_participant_holds_its_votes_back() -> None:
    def meddle(name: str, effect: object) -> list[object]:
        binds = isinstance(effect, Send) and isinstance(effect.message, BINDING)
        return [] if name == "s0r0" and binds and world.decided else [effect]

    world = StepWorld(1, [2, 1], meddle=meddle, steps=8)
    assert world.settle(200.0) == "" and world.notes["leader"]
