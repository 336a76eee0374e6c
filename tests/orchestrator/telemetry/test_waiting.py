"""What people see of a run that waits, sleeps at night and starts again."""

from __future__ import annotations

import io
from dataclasses import replace

import pytest

from actors.club.traits import MEMBERS_RETURN
from actors.interface.status import AwaitedStatus, RunPhase, VoteStatus
from actors.run_events.checkpoints import TrusteesAwaited
from actors.run_events.leadership import StepPaused
from actors.run_events.membership import MemberLeft, PartitionDetected
from actors.run_events.parameters import SnapshotRestored
from actors.run_events.participant import ProcessRestarted
from actors.run_events.planning import RolledBack
from orchestrator.club.folder.start import RESTART_S
from orchestrator.club.member_page.absences import only_way
from orchestrator.environment.output.console import PlainConsole
from orchestrator.telemetry.incidents.arrivals import awaited
from orchestrator.telemetry.incidents.log import IncidentLog
from orchestrator.telemetry.incidents.waiting import waiting_for
from orchestrator.telemetry.page.html import render_page
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.telemetry import Telemetry
from orchestrator.telemetry.terminal.line_progress import LineProgress
from orchestrator.telemetry.terminal.live_progress import LiveProgress
from orchestrator.telemetry.terminal.status_view import render_status, status_json
from orchestrator.telemetry.terminal.wait import CALM_WAIT
from tests.orchestrator.telemetry import runs
from tests.orchestrator.telemetry.test_incidents import back, dead, told

NIGHT_S = 36_000.0


def club(number, stages, *away, **changes):
    """Return the status that ada reports, while these members are away."""
    members = runs.participants(number, stages)
    votes = tuple(VoteStatus(one.name, one.name, 1, "cannot be reached" * (one.name in away)) for one in members)
    status = runs.status([one for one in members if one.name not in away], 3, 100)
    gone = {one.name: one.stage for one in members if one.name in away}
    status = replace(
        status,
        traits=(MEMBERS_RETURN,),
        shows_details=False,
        stages=stages,
        away=gone,
        votes=votes,
        quorum=number // 2 + 1,
    )
    return replace(status, committed_view=2, **changes)


def watched():
    clock, console = runs.Clock(), PlainConsole(file=io.StringIO(), width=160)
    config = {"mesh": {"hosted": True}, "model": {"pretrained": "org/<Smol>"}}
    report = Report("club", config=config, clock=clock, total_steps=100)
    telemetry = Telemetry(report, clock=clock)
    telemetry.add("progress", lambda: LineProgress(console, 100, clock=clock))
    return telemetry, report, clock, console


@pytest.mark.parametrize(
    ("status", "sentence"),
    [
        (club(4, 2, "ben"), ""),
        (club(4, 2, "ben", phase="starting"), "waiting for ben (stage 1)"),
        (club(3, 3, "ben", "cleo"), "waiting for ben (stage 1) and cleo (stage 2)"),
        (club(5, 2, "ben", "dora"), "waiting for ben or dora (stage 1)"),
        (club(4, 2, "cleo", "dora"), "waiting for 1 of cleo and dora (for a majority)"),
        (club(2, 3), "waiting for a machine for stage 2"),
        (club(2, 2, "ben", phase="finished"), ""),
    ],
)
def test_only_those_who_are_needed_are_awaited(status, sentence):
    assert waiting_for(status) == sentence


FOR_BEN = {"awaited": AwaitedStatus({1: ("ben",)}, ()), "run_id": "labs", "checkpoint": (0, 40)}


@pytest.mark.parametrize(
    ("status", "advised"),
    [
        (club(4, 2, "ben", **FOR_BEN), "tessera set labs checkpoint.resume_commit=40"),
        (club(4, 2, "ben", **FOR_BEN | {"checkpoint": None}), "tessera trustee remove ben"),
        (club(4, 2, "ben", "dora", **FOR_BEN), ""),
        (club(3, 3, **FOR_BEN), ""),
    ],
    ids=["a replica is here", "no checkpoint", "no replica is here", "gossip is behind"],
)
def test_labs_that_wait_for_a_disk_are_advised_only_what_can_end_the_wait(status, advised):
    awaited, _, advice = waiting_for(status).partition(";")
    assert awaited == "waiting for ben (stage 1)"
    assert "".join(advice.split("`")[1:2]) == advised


def test_terminal_page_and_status_name_who_is_away_without_alarm():
    telemetry, report, clock, console = watched()
    status = club(2, 2, "ben", phase="paused", paused="no quorum", beyond=("ben",), checkpoint=(0, 2))
    for record in runs.commits(3, []):
        telemetry.commit(record)
    for event in (
        MemberLeft("ben", "b"),
        dead("ben", refused=True),
        PartitionDetected(("ben",), 1),
        StepPaused(3, "", ""),
    ):
        telemetry.report(event, "ada")
    for _ in range(10):
        clock.now += NIGHT_S / 10
        telemetry.status(status)
    page = render_page(report.to_dict())
    assert all(text in page for text in ("Waiting for ben (stage 1).", "of 100", "&lt;Smol&gt;", "1 step ago"))
    telemetry.report(back("ben"), "ada")
    clock.now += 5
    telemetry.status(club(2, 2))
    said = ["· ben is away", "· waiting for ben (stage 1)", "· ben is back after 10 h"]
    assert console.file.getvalue().splitlines()[3:] == said and not report.waiting
    with console.capture() as shown:
        console.print(render_status(status))
    assert "waiting for ben" in shown.get() and not any(word in shown.get() for word in ("PAUSED", "PARTITION", "lost"))


@pytest.mark.parametrize(
    ("run_s", "state", "calm_s"), [(0, "dead", RESTART_S), (NIGHT_S, "left", RESTART_S), (NIGHT_S, "dead", 3)]
)
def test_nobody_is_missed_while_a_club_may_be_changing_its_version(run_s, state, calm_s):
    clock = runs.Clock()
    console = PlainConsole(file=io.StringIO(), width=160)
    lines = LineProgress(console, clock=clock)
    whole = club(2, 2)
    ada, ben = whole.participants
    status = replace(club(2, 2, "ben"), participants=(ada, replace(ben, state=state)))
    lines.status(whole)
    said = []
    for seconds in (run_s, calm_s - 1, 1):
        clock.now += seconds
        lines.status(status)
        said.append(console.file.getvalue())
    assert said == ["", "", "· waiting for ben (stage 1)\n"]


@pytest.mark.parametrize(
    ("hosted", "seconds", "is_named"), [(True, RESTART_S - 1, False), (True, RESTART_S, True), (False, 0, True)]
)
def test_the_live_display_names_nobody_in_the_first_minute_of_a_club(hosted, seconds, is_named):
    clock = runs.Clock()
    console = PlainConsole(file=io.StringIO(), width=160)
    live = LiveProgress(console, clock=clock)
    status = club(2, 2, "ben", traits=(MEMBERS_RETURN,) if hosted else ())
    live.status(status)
    clock.now += seconds
    live.status(status)
    live.close()
    shown = console.file.getvalue()
    assert ("waiting for ben (stage 1)" in shown, CALM_WAIT in shown) == (is_named, not is_named)


@pytest.mark.parametrize("display", [LineProgress, LiveProgress])
@pytest.mark.parametrize(
    ("hosted", "seconds", "is_named"), [(True, RESTART_S - 1, False), (True, RESTART_S, True), (False, 0, True)]
)
def test_a_club_that_is_starting_misses_nobody_for_a_minute(display, hosted, seconds, is_named):
    clock = runs.Clock()
    console = PlainConsole(file=io.StringIO(), width=160)
    progress = display(console, clock=clock)
    status = club(2, 2, "ben", phase="starting", traits=(MEMBERS_RETURN,) if hosted else ())
    clock.now += seconds
    progress.status(status)
    progress.phase(awaited(status, []))
    progress.close()
    assert ("waiting for ben (stage 1)" in console.file.getvalue()) == is_named


def test_a_guest_without_a_stage_and_an_empty_stage_are_shown():
    status, console = club(1, 2, traits=(), phase="starting", without_stage=("[gus]",)), watched()[3]
    assert awaited(status, []) == "waiting for a machine for stage 1"
    assert "ready" not in awaited(replace(status, stages=1), [])
    console.print(render_status(status))
    assert "stage 1  needs a machine\nwaiting for a stage: [gus]" in console.file.getvalue()


@pytest.mark.parametrize("length", [1, 32])
@pytest.mark.parametrize("night", [0, 40, 95])
def test_a_night_changes_neither_the_speed_nor_the_time_left(length, night):
    telemetry, report, _, console = watched()
    for record in runs.commits(96, []):
        first = record.step // length * length
        seconds = 2.0 + NIGHT_S / length * (first <= night < first + length)
        telemetry.commit(replace(record, seconds=seconds, tokens=100, round=(first, first + length)))
    progress = report.to_dict()["progress"]
    assert (progress["remaining_s"], progress["training_s"]) == (8.0, 192.0)
    assert console.file.getvalue().endswith("| 50 tokens/s | 8.0 s left\n")


def test_a_short_absence_is_called_a_pause_and_does_not_change_the_time_left():
    telemetry, _, clock, console = watched()
    steps = zip(runs.commits(3, []), (6.0, 0.5, 32.0), strict=True)
    *before, after = (replace(record, seconds=seconds, tokens=100) for record, seconds in steps)
    for record in before:
        telemetry.commit(record)
    for _ in range(8):
        clock.now += 4
        telemetry.status(club(2, 2, "ben"))
    telemetry.commit(after)
    said = console.file.getvalue()
    assert said.count("the training is paused") == 1 and said.endswith("| 48.5 s left\n")


def test_a_rollback_is_told_at_once_and_no_line_before_it_promises_that_nothing_is_lost():
    log, said = IncidentLog(0.0), []
    for at, event in ((10, ProcessRestarted("ann")), (60, SnapshotRestored("ann", 7)), (110, RolledBack(9, 7))):
        log.add(*told(at, event, "ann"))
        said += [one.sentence for one in log.advance(at + 40)]
    assert "has started again" in said[0] and "nothing lost" not in said[1] and "8 to 9 are trained again" in said[2]


def test_the_wait_for_keys_is_no_problem_once_the_stage_is_loaded():
    log = IncidentLog(0.0)
    for at, event, severity in (
        (10, TrusteesAwaited("ann", 7, ""), "warning"),
        (50, SnapshotRestored("ann", 7), "info"),
    ):
        log.add(*told(at, event, "ann"))
        log.advance(at + 5)
        assert [one["severity"] for one in log.to_list()] == [severity]


def test_a_club_hears_how_many_members_have_to_be_on_for_a_key_and_no_command():
    plain = TrusteesAwaited("ann", 7, "no answer from owner", members_off=1).sentence
    assert plain == "ann waits for 1 more of the members to be on, to unlock its part of the model"
    assert "no answer from bo" in TrusteesAwaited("ann", 7, "no answer from bo").sentence
    assert TrusteesAwaited("ann", 7, "bo refuses", are_members=True).sentence.endswith("commit 7: bo refuses")


def test_members_of_a_finished_run_have_not_left_it():
    telemetry, report, _, _ = watched()
    status = club(3, 3, phase="finished")
    gone = tuple(replace(one, state="left") for one in status.participants)
    telemetry.status(replace(status, participants=gone, votes=status.votes[:2]))
    assert [one["state"] for one in report.to_dict()["participants"]] == ["active", "active", "left"]


def behind_routers(status, *reachable, **changes):
    members = [replace(one, address=f"{one.name}:7470" * (one.name in reachable)) for one in status.participants]
    return replace(status, participants=tuple(members), **changes)


def test_members_hear_when_one_machine_connects_them_and_when_none_does():
    assert only_way(behind_routers(club(3, 3), "ada")).startswith("only ada can be reached from outside")
    assert not only_way(behind_routers(club(3, 3), "ada", relays=("relay:7470",)))
    assert not only_way(behind_routers(club(3, 3), "ada", "ben"))
    assert "a second relay" in only_way(behind_routers(club(3, 3), relays=("relay:7470",)))
    assert "they may be on" in waiting_for(behind_routers(club(3, 3, "ben")))
    newcomer = behind_routers(club(3, 3, "ben"), phase=RunPhase.STARTING, away={})
    assert "open port" not in waiting_for(newcomer)
    assert waiting_for(behind_routers(club(3, 3, "ben"), relays=("relay:7470",))) == "waiting for ben (stage 1)"


def test_a_members_status_has_the_fewest_people_and_no_word_of_the_protocol():
    console = watched()[3]
    console.print(render_status(club(3, 3, fewest_people=3, view="ab"), is_plain=True))
    shown = console.file.getvalue()
    assert "together have held every layer: 3" in shown and "incarnation" not in shown


def test_the_json_of_every_run_says_whether_members_return():
    of_club = status_json(club(2, 2))
    of_cluster = status_json(club(2, 2, traits=()))
    assert of_club["members_return"] is True and of_cluster["members_return"] is False
    assert "traits" not in of_club
