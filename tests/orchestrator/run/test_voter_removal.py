"""Removing lost voters without a person: the rule, the driver's setting, and the command."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from actors.interface.removal_watch import RemovalWatch
from actors.interface.status import RunPhase, VoteStatus
from actors.steps.consensus.membership_messages import removal_text
from actors.transport.security.identity import Owner, authority_id
from actors.transport.security.vouchers import Delegate
from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.operate import remove_voters
from orchestrator.run.participants import voter_removal
from orchestrator.run.participants.voter_removal import UnattendedRemoval, removal_by_setting
from orchestrator.tickets.operate import ticket
from tests.orchestrator.telemetry.runs import participants, status


def votes(here: str, lost: str) -> tuple[VoteStatus, ...]:
    return tuple(VoteStatus(name, name, 3, "cannot be reached" * (name in lost)) for name in here + lost)


def removals(*periods: tuple[int, int, str, str]) -> list[tuple[int, str]]:
    """Look every ten seconds, in periods of (seconds, view, voters here, lost ones); return when who is named."""
    watch, now, found = RemovalWatch(120.0), 0, []
    for seconds, view, here, lost in periods:
        for at in range(now, now + seconds, 10) if view else ():
            due = watch.look(at, view, len(here + lost) // 2 + 1, votes(here, lost), votes("x", "y"))
            found += [(at, "".join(due.voters))] if due else []
        now += seconds
    return found


@pytest.mark.parametrize(
    ("periods", "expected"),
    [
        ([(900, 1, "ab", "cd")], [(120, "cdy")]),
        ([(900, 1, "abc", "de")], []),
        ([(110, 1, "ab", "cd"), (10, 1, "abc", "d"), (110, 1, "ab", "cd")], []),
        ([(200, 1, "ab", "cd"), (200, 2, "a", "b")], [(120, "cdy"), (320, "by")]),
        ([(130, 1, "ab", "cd"), (900, 1, "a", "b")], [(120, "cdy"), (240, "by")]),
        ([(130, 1, "a", "bcd"), (900, 1, "ab", "cd")], [(120, "bcdy"), (240, "cdy")]),
        ([(10, 2, "ab", ""), (900, 1, "ab", "cd")], []),
        ([(10, 1, "ab", "cd"), (500, 0, "", ""), (100, 1, "ab", "cd")], []),
        ([(900, 1, "", "abcd")], [(120, "abcdy")]),
    ],
    ids=[
        "once",
        "a quorum",
        "back in time",
        "each view",
        "more lost",
        "one returns",
        "lags",
        "slept",
        "committee lost",
    ],
)
def test_a_removal_is_due_when_the_quorum_has_been_missing_for_long(periods, expected) -> None:
    assert removals(*periods) == expected


PAUSED = replace(status(participants(2, 2), 3, 9), committed_view=5, votes=votes("a", "b"), quorum=2)


@pytest.fixture(autouse=True)
def others(monkeypatch) -> list:
    """What the other participants of the cluster report."""
    statuses = []
    monkeypatch.setattr(voter_removal, "_statuses", lambda actors: statuses)
    return statuses


def actor_and_calls():
    calls = []
    return SimpleNamespace(remove_voters=SimpleNamespace(remote=lambda *given: calls.append(given))), calls


def signed(owner: Owner) -> tuple[int, dict[str, int], str]:
    return 5, {"b": 3}, owner.sign(removal_text(PAUSED.run_id, 5, {"b": 3})).hex()


def test_a_driver_removes_only_by_its_setting_and_with_the_owners_key(tmp_path: Path) -> None:
    (actor, calls), told = actor_and_calls(), []

    def drive(*settings: str) -> None:
        look = removal_by_setting(
            load(None, [f"mesh.invitation_dir={tmp_path}", *settings]), lambda: [actor], told.append
        )
        for _ in range(3):
            look(PAUSED)

    drive("mesh.remove_voters_after_s=1e-9")
    assert "no effect without the owner's key" in told.pop().sentence
    owner = Owner.create(tmp_path / "owner")
    drive()
    assert calls == told == []
    drive("mesh.remove_voters_after_s=1e-9")
    assert calls == [signed(owner)]
    assert "two models" in told[0].sentence and "without b" in told[1].sentence
    config = load(None, [f"mesh.invitation_dir={tmp_path}", "run_id=one", "mesh.remove_voters_after_s=120"])
    (hint,) = voter_removal.removal_without_driver(config)
    assert f"`tessera remove-voters one --after 120s --owner {owner.folder}`" in hint
    (owner.folder / "owner.key").unlink()
    assert not voter_removal.removal_without_driver(config)


def test_the_command_states_the_risk_and_watches_until_the_end(tmp_path: Path, monkeypatch, capsys) -> None:
    (actor, calls), owner = actor_and_calls(), Owner.create(tmp_path)
    failed, finished = (replace(PAUSED, phase=phase) for phase in (RunPhase.FAILED, RunPhase.FINISHED))
    answers = [PAUSED, failed, None, *[PAUSED] * 200, finished]

    def answer():
        if (found := answers.pop(0)) is None:
            raise ConfigError("nobody answers")
        return found

    connection = SimpleNamespace(run_id=PAUSED.run_id, status=answer, actors=lambda: {"a": actor})
    connection.statuses = lambda: answers[-2:]
    monkeypatch.setattr(remove_voters, "connect", lambda *given, **named: contextlib.nullcontext(connection))
    monkeypatch.setattr(remove_voters, "LOOK_INTERVAL_S", 0.0)
    assert main(["remove-voters", "run", "--after", "0.000001s", "--owner", str(tmp_path), "--yes"]) == 0
    assert calls == [signed(owner)]
    printed = capsys.readouterr().out
    assert "two models" in printed and "without b" in printed and "has finished" in printed


def test_the_key_of_another_owner_is_refused_at_once(tmp_path, monkeypatch, capsys):
    right, wrong = Owner.create(tmp_path / "right"), Owner.create(tmp_path / "wrong")
    seen = replace(PAUSED, phase=RunPhase.FINISHED, authority=authority_id(right.ca_pem))
    connection = SimpleNamespace(run_id=PAUSED.run_id, status=lambda: seen)
    monkeypatch.setattr(remove_voters, "connect", lambda *given, **named: contextlib.nullcontext(connection))
    assert main(["remove-voters", "run", "--after", "2m", "--owner", str(right.folder), "--yes"]) == 0
    assert main(["remove-voters", "run", "--after", "2m", "--owner", str(wrong.folder), "--yes"]) != 0
    assert "has the key of another owner" in " ".join(capsys.readouterr().err.split())
    Delegate.create(wrong, "ann", seen.run_id, tmp_path / "ann")
    monkeypatch.setattr(ticket, "connect", remove_voters.connect)
    assert main(["ticket", "run", "--delegate", str(tmp_path / "ann")]) != 0
    assert "a delegate of another owner" in " ".join(capsys.readouterr().err.split())


def test_one_participant_that_is_cut_off_gets_no_removal(tmp_path: Path, others) -> None:
    (actor, calls), owner = actor_and_calls(), Owner.create(tmp_path)
    look = UnattendedRemoval(owner, 1e-9, lambda: [actor], lambda event: None)
    others.append(replace(PAUSED, votes=votes("ab", "")))
    for _ in range(3):
        look(PAUSED)
    assert not calls
    others[0] = replace(others[0], phase=RunPhase.LEFT)
    for _ in range(3):
        look(PAUSED)
    assert calls == [signed(owner)]


def test_times_are_read_with_their_unit() -> None:
    assert list(map(remove_voters.parse_after, ["2m", "90", "1.5h", "30 s"])) == [120, 90, 5400, 30]
    for text in ("", "0", "-1m", "2d", "nan", "1e9"):
        with pytest.raises(ConfigError, match="not a time"):
            remove_voters.parse_after(text)
