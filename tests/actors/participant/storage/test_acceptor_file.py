"""The acceptor file is read as it was written, or is an error."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from actors.participant.storage import acceptor_file
from actors.participant.storage.acceptor_file import FORMAT, AcceptorFile, AcceptorLostError, AcceptorStaleError
from actors.steps.consensus.acceptor_state import AcceptorState, Proposal
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.proof import Proof, ProvenDecision
from actors.transport.wire.schema import pack
from checkpoint.storage import atomic_file
from tests.actors.steps.support.large import history

MEMBERS = (Voter("aa", 3, "one", 0), Voter("bb", 4, "other", 1))
DECISION = Decision(4, 2, MEMBERS, 7, assignments={"aa": (0,), "bb": (0, 1)}, spares=("bb",), rollbacks=((5, 3),))
VOTE = AcceptorState(3, 1, 5, 2, Proposal(2, DECISION), DECISION, ("bb",))


def test_a_state_is_read_as_it_was_written(tmp_path: Path) -> None:
    file = AcceptorFile(tmp_path / "vote", "run")
    assert file.read() is None
    file.write(VOTE)
    assert file.read() == VOTE
    assert (tmp_path / "vote").stat().st_mode & 0o077 == 0
    assert [path.name for path in tmp_path.iterdir()] == ["vote"]


def test_the_state_of_another_run_is_ignored(tmp_path: Path) -> None:
    AcceptorFile(tmp_path / "vote", "run").write(VOTE)
    assert AcceptorFile(tmp_path / "vote", "another").read() is None


def test_a_damaged_file_is_never_taken_for_no_vote(tmp_path: Path) -> None:
    path = tmp_path / "vote"
    file = AcceptorFile(path, "run")
    file.write(VOTE)
    good = path.read_bytes()
    for at in range(0, len(good), 7):
        path.write_bytes(good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :])
        with pytest.raises(AcceptorLostError, match="is damaged"):
            file.read()
    for damaged in (good[:-1], good + b"\0", good[:16], b"\0" * len(good)):
        path.write_bytes(damaged)
        with pytest.raises(AcceptorLostError, match="is damaged"):
            file.read()
    path.write_bytes(b"")
    with pytest.raises(AcceptorLostError, match="is empty"):
        file.read()


def test_a_file_of_another_format_is_refused_with_one_sentence(tmp_path: Path) -> None:
    """The first version had no number, and other names for the fields."""
    path = tmp_path / "vote"
    fields = {"life": 3, "starts": 1, "slot": 5, "promised": 2, "accepted_ballot": -1, "accepted": None}
    data = pack({"run_id": "run", "vote": fields})
    path.write_bytes(hashlib.blake2b(data, digest_size=16).digest() + data)
    with pytest.raises(AcceptorLostError, match=f"vote has format 1, and this Tessera reads format {FORMAT}"):
        AcceptorFile(path, "run").read()


def test_a_file_of_a_later_release_is_refused_and_not_lost(tmp_path: Path) -> None:
    data = pack({"format": FORMAT + 1, "run_id": "run", "state": "unknown to this release"})
    (tmp_path / "vote").write_bytes(hashlib.blake2b(data, digest_size=16).digest() + data)
    with pytest.raises(acceptor_file.AcceptorNewerError, match="Install"):
        AcceptorFile(tmp_path / "vote", "run").read()


def test_on_a_full_disk_the_older_state_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = AcceptorFile(tmp_path / "vote", "run")
    file.write(VOTE)

    def full(handle: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(atomic_file.os, "fsync", full)
    with pytest.raises(AcceptorStaleError, match="No space"):
        file.write(replace(with_changes(1, 2), promised=9))
    assert AcceptorFile(tmp_path / "vote", "run").read() == VOTE


def with_changes(*slots: int, decision: Decision = DECISION) -> AcceptorState:
    changes = tuple(ProvenDecision(replace(decision, slot=slot), Proof(1)) for slot in slots)
    return replace(VOTE, decision=decision, view_changes=changes)


@pytest.mark.slow
def test_a_state_may_be_larger_than_any_message(tmp_path: Path) -> None:
    state = with_changes(3, decision=replace(DECISION, assignments={f"{key:064}": (0,) for key in range(70_000)}))
    AcceptorFile(tmp_path / "vote", "run").write(state)
    assert AcceptorFile(tmp_path / "vote", "run").read() == state


def test_a_change_of_view_is_written_once_and_its_loss_costs_no_vote(tmp_path: Path) -> None:
    file, views = AcceptorFile(tmp_path / "vote", "run"), tmp_path / "vote.views"
    file.write(with_changes(1, 2))
    before = (views / "2").stat().st_ino
    file.write(with_changes(2, 3))
    assert sorted(path.name for path in views.iterdir()) == ["2", "3"] and (views / "2").stat().st_ino == before
    (views / "2").write_bytes(b"damaged")
    assert AcceptorFile(tmp_path / "vote", "run").read() == with_changes(3)
    file.delete()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("name", ["vote-5", "vote-5-apart"])
def test_files_of_released_versions_open_whole(name: str, tmp_path: Path) -> None:
    """Commit 4e959748 has written the first. The second has the same state, with the changes of view apart."""
    state = AcceptorFile(Path(__file__).parent / "fixtures" / name, "run").read()
    assert state is not None and state.accepted is not None and (state.generation, state.slot) == (1, 7)
    decisions = [*(one.decision for one in state.view_changes), state.decision, state.accepted.decision]
    assert [one.reference[:12] for one in decisions] == ["1:feb479cdcf", "4:44a19eab56", "6:808308e533", "7:c3486b4706"]
    AcceptorFile(tmp_path / "vote", "run").write(state)
    assert AcceptorFile(tmp_path / "vote", "run").read() == state


def test_a_participant_can_vote_where_the_disk_has_no_fsync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As on network shares: the state still outlives the process, only not a power failure."""

    def unsupported(handle: int) -> None:
        raise OSError(22, "Invalid argument")

    monkeypatch.setattr(atomic_file.os, "fsync", unsupported)
    file = AcceptorFile(tmp_path / "vote", "run")
    file.write(VOTE)
    assert file.read() == VOTE
    file.delete()
    assert file.read() is None


def test_a_large_roster_is_written_only_as_far_as_it_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptor_file, "MAX_CHAIN", 2)
    file, views, made = AcceptorFile(tmp_path / "vote", "run"), tmp_path / "vote.views", history(200, 10)
    sizes: dict[str, int] = {}
    for known, proposed in pairwise(made):
        changes = [ProvenDecision(one, Proof()) for one in made[: known.slot] if one.record is None][-1:]
        vote = AcceptorState(1, 0, proposed.slot, 0, Proposal(0, proposed), known, view_changes=tuple(changes))
        file.write(vote)
        sizes |= {path.name: path.stat().st_size for path in views.glob("roster-*")}
        assert (tmp_path / "vote").stat().st_size < known.roster.nbytes / 4
    assert AcceptorFile(tmp_path / "vote", "run").read() == vote
    assert [size > 1000 for size in sizes.values()] == [True, False, False] * 2
    kept = list(views.glob("roster-*"))
    assert len(kept) == 3
    kept[0].unlink()
    with pytest.raises(AcceptorLostError, match="is missing"):
        AcceptorFile(tmp_path / "vote", "run").read()
