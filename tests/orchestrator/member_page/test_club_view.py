"""What a page says while its club is being founded, changes its run, or has come from a backup."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest

from actors.interface.status import RunPhase
from actors.participant.storage.state_dir import state_folder
from orchestrator.hosting.duties import Duties
from orchestrator.hosting.folder.club_folder import ClubFolder
from orchestrator.hosting.folder.stored_state import StoredState
from orchestrator.member_page.club_view import FROM_BACKUP, club_view
from tests.orchestrator.hosting.conftest import under_way  # noqa: F401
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
    return replace(runs.status(named, 40, 40), phase=phase, stages=3, away=away, hosted=True)


@pytest.mark.parametrize(
    ("now", "is_brief", "waiting", "needed"),
    [
        (None, True, "Starting", ""),
        (status(RunPhase.STARTING, Bo="dead"), True, "Starting", ""),
        (status(RunPhase.STARTING, Bo="dead"), False, "Waiting for Bo (stage 2)", "Waiting for Bo to be on."),
        (status(RunPhase.SERVING, Olga="left"), True, "Olga's machine may be starting the next run", ""),
        (status(RunPhase.SERVING, Olga="left"), False, "Waiting for Olga (stage 1)", "Waiting for Olga to be on."),
        (status(RunPhase.SERVING, Bo="left"), True, "Waiting for Bo (stage 2)", "Waiting for Bo to be on."),
    ],
)
def test_nobody_is_missed_during_a_restart_and_no_version_answers(finished, now, is_brief, waiting, needed):
    finished.at("Ada")
    view = club_view(ClubFolder.find("club"), now, "", is_brief=is_brief)
    assert (view["doing"], view["waiting"], view["needed"]) == ("Version 1 does not answer yet.", waiting, needed)


def test_the_host_sees_the_code_of_the_founders_until_the_run_has_begun(under_way, monkeypatch):  # noqa: F811
    club = ClubFolder.find("club")
    charter = replace(club.state().charters[0], admission="trustees")
    club = replace(club, notice=replace(club.notice, charters=(charter,)))
    assert not club_view(club, None, "")["founding"]

    monkeypatch.setattr("orchestrator.member_page.club_view.standing_of", lambda *_: StoredState(club.notice))
    view = club_view(club, status(RunPhase.STARTING, Ada="dead", Bo="dead"), "")
    assert charter.code in view["founding"][-1] and not view["has_begun"] and not view["needed"]
    assert view["doing"] == "Training begins once all founders have confirmed their list."
    view = club_view(club, status(RunPhase.TRAINING), "")
    assert (view["doing"], view["founding"], view["has_begun"]) == ("Version 1 is being trained.", [], True)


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
