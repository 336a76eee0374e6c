"""What outlives a participant's process, on a disk that works and on a full one."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from actors.participant.storage.stable_storage import BEGAN, StableStorage
from actors.run_events.base import RunEvent
from actors.run_events.storage import AcceptorStateNotDeleted, AcceptorStateNotSaved, RunStartNotSaved
from actors.steps.consensus.acceptor_state import AcceptorState, Proposal
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Accepted

DECISION = Decision(4, 2, (Voter("aa", 3, "one", 0),), 7)
VOTE = AcceptorState(3, 1, 5, 2, Proposal(2, DECISION), DECISION, ())


def storage(folder: Path | None) -> tuple[StableStorage, list[RunEvent]]:
    said: list[RunEvent] = []
    return StableStorage(folder, "run", "one", said.append), said


def test_a_new_process_finds_what_the_earlier_one_saved(tmp_path: Path) -> None:
    first, _ = storage(tmp_path)
    assert not first.began
    first.save(VOTE)
    second, said = storage(tmp_path)
    assert second.began and second.acceptor_state() == VOTE
    second.forget()
    assert second.acceptor_state() is None
    assert said == []


def test_a_full_disk_is_reported_once_and_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*given: object, **more: object) -> None:
        raise OSError(28, "No space left on device")

    kept, said = storage(tmp_path)
    with monkeypatch.context() as broken:
        broken.setattr(Path, "touch", full)
        broken.setattr(Path, "unlink", full)
        for _ in range(3):
            kept.begin()
        kept.forget()
    assert [type(event) for event in said] == [RunStartNotSaved, AcceptorStateNotDeleted]
    assert not (tmp_path / BEGAN).exists()
    kept.begin()
    assert kept.began


def test_a_run_that_began_on_a_full_disk_leaves_no_vote_to_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(path: Path) -> None:
        raise OSError(28, "No space left on device")

    kept, _ = storage(tmp_path)
    with monkeypatch.context() as broken:
        broken.setattr("actors.participant.storage.stable_storage.atomic_write", full)
        kept.begin()
    assert kept.began
    kept.save(VOTE)
    assert StableStorage(tmp_path, "run", "one", pytest.fail, first_timeline=1).acceptor_state() is None


def test_votes_need_no_disk_once_no_process_can_follow(tmp_path: Path) -> None:
    kept, said = storage(tmp_path / "missing")
    answers = [False, False, True]
    kept.ban_restart = lambda: answers.pop(0)
    kept.save(VOTE)
    vote = mock.Mock(Accepted)
    assert [kept.may_send(vote) for _ in range(3)] == [False, True, True]
    assert [type(event) for event in said] == [AcceptorStateNotSaved] and not kept.why_votes_are_held


def test_without_a_folder_nothing_is_saved() -> None:
    kept, said = storage(None)
    kept.save(VOTE)
    kept.begin()
    kept.forget()
    assert not kept.began and kept.acceptor_state() is None and said == []


def test_a_resume_in_the_same_folder_begins_anew(tmp_path: Path) -> None:
    storage(tmp_path)[0].save(VOTE)
    resumed = StableStorage(tmp_path, "run", "one", pytest.fail, first_timeline=1)
    assert not resumed.began
    resumed.begin()
    assert resumed.acceptor_state() is None, "not the vote of the earlier run"
    resumed.save(VOTE)
    assert StableStorage(tmp_path, "run", "one", pytest.fail, first_timeline=1).acceptor_state() == VOTE
    (tmp_path / BEGAN).write_text("")  # as release 4e959748 has left it
    assert StableStorage(tmp_path, "run", "one", pytest.fail, first_timeline=5).acceptor_state() == VOTE
