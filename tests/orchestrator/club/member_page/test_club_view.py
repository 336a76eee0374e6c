"""What a page says while its club is being founded, changes its run, or has come from a backup."""

from __future__ import annotations

import shutil
import threading
from dataclasses import replace
from unittest.mock import patch

import pytest

from actors.club.traits import MEMBERS_RETURN
from actors.interface.status import RunPhase
from actors.participant.storage.state_dir import state_folder
from orchestrator.club.duties import Duties
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.start import TO_CONFIRM
from orchestrator.club.folder.stored_state import StoredState, mark_finished
from orchestrator.club.formats.approval_files import mark_confirmed
from orchestrator.club.formats.versions import DraftedRun, Version
from orchestrator.club.member_page.club_view import FROM_BACKUP, club_view
from orchestrator.club.network.lobby import LobbyPort
from tests.orchestrator.club.conftest import under_way  # noqa: F401
from tests.orchestrator.club.homes import Machines
from tests.orchestrator.telemetry import runs

pytestmark = pytest.mark.connected


def status(phase, **states):
    """Return that of a club in which nobody but Olga has an open port."""
    members = zip(runs.participants(3, 3), ("Ada", "Olga", "Bo"), strict=True)
    named = [
        replace(one, name=name, state=states.get(name, "active"), address="olga:7470" * (name == "Olga"))
        for one, name in members
    ]
    away = {one.name: one.stage for one in named if one.name in states}
    return replace(
        runs.status(named, 40, 40), phase=phase, stages=3, away=away, traits=(MEMBERS_RETURN,), shows_details=False
    )


def states(view):
    return [version["state"] for version in view["versions"]]


@pytest.mark.parametrize(
    ("now", "is_brief", "waiting", "needed"),
    [
        (None, True, "Starting", ""),
        (status(RunPhase.STARTING, Bo="dead"), True, "Starting", ""),
        (status(RunPhase.STARTING, Bo="dead"), False, "Waiting for Bo (stage 2)", "Waiting for Bo to be on."),
        (status(RunPhase.SERVING, Olga="left"), True, "Olga's machine has left, and may be starting the next run", ""),
        (status(RunPhase.SERVING, Olga="left"), False, "Waiting for Olga (stage 1)", "Waiting for Olga to be on."),
        (status(RunPhase.SERVING, Bo="left"), True, "Waiting for Bo (stage 2)", "Waiting for Bo to be on."),
    ],
)
def test_nobody_is_missed_during_a_restart_and_no_version_answers(finished, now, is_brief, waiting, needed):
    finished.at("Ada")
    view = club_view(ClubFolder.find("club"), now, "", is_brief=is_brief)
    assert (view["doing"], view["waiting"], view["needed"]) == ("Version 1 does not answer now.", waiting, needed)
    assert states(view) == ["silent"] and not view["is_working"]


def being_founded(homes, name, monkeypatch):
    homes.at(name)
    club = ClubFolder.find("club")
    charter = replace(club.notice.charters[0], admission="trustees")
    club = replace(club, notice=replace(club.notice, charters=(charter,)))
    assert not club_view(club, None, "")["founding"]
    monkeypatch.setattr("orchestrator.club.member_page.activity.standing_of", lambda *_: StoredState(club.notice))
    return club


def test_the_host_sees_the_code_of_the_founders_and_who_has_yet_to_come(under_way, monkeypatch):  # noqa: F811
    club = being_founded(under_way, "Olga", monkeypatch)
    view = club_view(club, status(RunPhase.STARTING, Bo="dead"), "")
    assert club.notice.charters[0].code in view["founding"][-1] and not view["needed"] and not view["progress"]
    assert (view["doing"], states(view)) == ("Training begins once Bo's machine has joined.", ["not begun"])
    view = club_view(club, status(RunPhase.STARTING), "")
    assert (view["doing"], view["waiting"]) == ("All founders have confirmed their list.", "The machines are starting")
    view = club_view(club, status(RunPhase.TRAINING), "")
    assert (view["doing"], view["founding"], states(view)) == ("Version 1 is being trained.", (), ["training"])


def test_a_guest_is_not_asked_to_confirm_once_she_has(under_way, monkeypatch):  # noqa: F811
    club = being_founded(under_way, "Ada", monkeypatch)
    heard = DraftedRun(club.notice.number, club.notice.versions)
    view = club_view(club, None, TO_CONFIRM, next_run=heard)
    assert "once all founders have confirmed" in view["doing"] and "yet to confirm" in view["waiting"]
    mark_confirmed(club.folder, club.notice.charters[0])
    view = club_view(club, None, TO_CONFIRM, next_run=heard)
    assert (view["doing"], view["waiting"]) == ("Training begins once Bo's machine has joined.", "Starting")
    view = club_view(club, status(RunPhase.STARTING, Olga="dead"), "")
    assert (view["doing"], view["waiting"]) == ("All founders have confirmed their list.", "Waiting for Olga (stage 1)")


def test_a_version_is_trained_from_its_last_step_on(under_way):  # noqa: F811
    under_way.at("Ada")
    club = ClubFolder.find("club")
    view = club_view(club, status(RunPhase.PAUSED, Bo="dead"), "")
    assert (view["doing"], states(view)) == ("Version 1 is not finished yet.", ["not finished"])
    views = [club_view(club, status(RunPhase.FINISHED), "")]
    mark_finished(club.folder, club.notice)
    views.append(club_view(club, None, "the model is trained, and Olga has yet to begin serving it"))
    assert [(view["doing"], states(view)) for view in views] == [("Version 1 is trained.", ["trained"])] * 2


@pytest.mark.parametrize("phase", [RunPhase.STOPPED, RunPhase.LEFT, RunPhase.FAILED])
def test_a_run_that_has_ended_here_does_not_say_who_is_on(finished, phase):
    finished.at("Ada")
    view = club_view(ClubFolder.find("club"), status(phase), "")
    assert [person["is_on"] for person in view["people"]] == [True, None, None] and states(view) == ["silent"]


def test_a_guest_sees_the_version_for_which_the_host_gathers(finished):
    finished.at("Ada")
    club = ClubFolder.find("club")
    heard = DraftedRun(club.notice.number + 1, (Version(2, parent=1),))
    view = club_view(club, None, "Olga gathers the members of club. Bo may still come", next_run=heard)
    assert (view["doing"], view["waiting"]) == ("Olga gathers the members to train version 2.", "Bo may still come")
    assert states(view) == ["not begun", "silent"]


@pytest.mark.slow
def test_host_and_guests_tell_their_pages_what_is_gathered_for_and_the_host_can_give_that_up(finished):
    Machines(finished).settle(2)
    finished.at("Olga")
    serving = finished.start_host()
    interrupted = patch.object(LobbyPort, "events", side_effect=KeyboardInterrupt)
    with interrupted, pytest.raises(KeyboardInterrupt), finished.host("train.steps=4", continues=True).site():
        pass
    assert finished.start_host(abandons=True) == serving

    heard = {}
    finished.system.gathering_for = lambda run: run and heard.update({threading.get_ident(): run})
    _, (notice, _) = finished.gather("train.steps=4", continues=True)
    assert [(run.number, run.versions[-1].number) for run in heard.values()] == [(notice.number, 2)] * 3


def test_what_a_backup_had_is_marked_until_another_member_is_reached(finished, capsys, tmp_path):
    finished.at("Ada")
    finished.run(capsys, "backup", str(tmp_path / "club.backup"))
    shutil.rmtree(state_folder())
    finished.run(capsys, "restore", str(tmp_path / "club.backup"))
    club = ClubFolder.find("club")
    duties = Duties(club, [].append)
    duties.look()
    assert club_view(club, None, "")["outdated"] == FROM_BACKUP
    duties.courier.has_visited = True
    duties.look()
    assert club_view(club, None, "")["outdated"] == ""
