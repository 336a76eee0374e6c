"""The state machines of a club, without sockets, clocks or disks."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from actors.membership.view import Member
from checkpoint.format.names import CheckpointId
from checkpoint.sealing.format.charter import Charter, Seat
from orchestrator.club.folder.stored_state import StoredState
from orchestrator.club.formats.notice import Fallback, Notice
from orchestrator.club.formats.versions import Phase, Version, VersionState
from orchestrator.club.life import events as life
from orchestrator.club.life.goals import Goal, HostRequest, Refusal, Resume, next_goal
from orchestrator.club.life.guest_life import (
    FOLLOWS,
    REMOVED,
    REPORT_S,
    SLOW_WATCH_S,
    UNFINISHED_S,
    WATCH_S,
    GuestLife,
)
from orchestrator.club.life.host_life import INSPECT_S, RETURN_S, SILENT_S, TELL_S, HostLife
from orchestrator.config.invitation import RunData
from orchestrator.planning.offers import Shortfall
from orchestrator.tickets.joining.role import RunEnded

FOUNDERS = (Member("o", "Olga", 0, ""), Member("a", "Ada", 1, ""))
FIRST = Version(1, run="one", settings="s1", text="t1")
SECOND = Version(2, parent=1, run="two", settings="s2", text="t2", data="b.jsonl")


def done(version):
    return replace(version, state=VersionState.FINISHED, checkpoint=f"c{version.number}")


def notice(number, *versions, answering=0, founders=FOUNDERS):
    serves = versions[-1].state is not VersionState.TRAINING
    phase = Phase.GATHERING if not founders else Phase.SERVING if serves else Phase.TRAINING
    settings = {"serve.only": serves, "checkpoint.first_timeline": 10 * number}
    values = {"phase": phase, "versions": versions, "answering": answering}
    return Notice("club", number, "Olga", settings, RunData("", 0, ""), founders, **values)


TRAINS_1 = notice(1, FIRST)
SERVES_1 = notice(2, done(FIRST), answering=1)
TRAINS_2 = notice(3, done(FIRST), SECOND, answering=1)
SERVES_2 = notice(4, done(FIRST), done(SECOND), answering=2)
AGAIN = HostRequest("s2", "t2", "b.jsonl", continues=True)


def begun(stored, **more):
    return StoredState(stored, **{"has_begun": True, "has_decided": True, "manifests": frozenset({"c1", "c2"})} | more)


def ended(stored, last):
    return begun(stored, has_finished=True, settled=(*stored.versions[:-1], last))


def summary(goal):
    if not isinstance(goal, Goal):
        return type(goal)
    training = goal.in_training
    return (f"trains {training.number} from {training.parent}" if training else "serves", goal.answering, goal.report)


@pytest.mark.parametrize(
    ("standing", "wish", "expected"),
    [
        (StoredState(), HostRequest(), ("trains 1 from 0", 0, "")),
        (StoredState(), AGAIN, Refusal),
        (StoredState(TRAINS_1), HostRequest(), ("trains 1 from 0", 0, "")),
        (begun(TRAINS_1), HostRequest(), Resume),
        (begun(TRAINS_1), replace(AGAIN, abandons=True), Refusal),
        (begun(TRAINS_1, has_finished=True), HostRequest(), Resume),
        (ended(TRAINS_1, done(FIRST)), HostRequest(), ("serves", 1, "-serve")),
        (ended(TRAINS_1, done(FIRST)), AGAIN, ("trains 2 from 1", 1, "-v2")),
        (begun(SERVES_1), HostRequest(), Resume),
        (begun(replace(SERVES_1, founders=FOUNDERS[1:])), HostRequest(), ("serves", 1, "-serve-3")),
        (begun(SERVES_1), HostRequest("s1", "t1", continues=True), ("trains 2 from 1", 1, "-v2")),
        (begun(SERVES_1, manifests=frozenset()), AGAIN, Resume),
        (begun(SERVES_1), HostRequest(serves=2), Refusal),
        (StoredState(TRAINS_2, manifests=frozenset({"c1"})), AGAIN, ("trains 2 from 1", 1, "-v2")),
        (begun(TRAINS_2), HostRequest(), Resume),
        (begun(TRAINS_2), AGAIN, Resume),
        (begun(TRAINS_2), replace(AGAIN, text="changed"), Resume),
        (begun(TRAINS_2), replace(AGAIN, abandons=True), Resume),
        (begun(TRAINS_2), replace(AGAIN, settings="s3"), Refusal),
        (begun(TRAINS_2), HostRequest(serves=1), Refusal),
        (begun(TRAINS_2), replace(AGAIN, settings="s3", abandons=True), ("trains 3 from 1", 1, "-v3")),
        (begun(TRAINS_2, has_decided=False), replace(AGAIN, settings="s3"), ("trains 3 from 1", 1, "-v3")),
        (begun(TRAINS_2), HostRequest(abandons=True), ("serves", 1, "-serve-4")),
        (ended(TRAINS_2, done(SECOND)), AGAIN, ("serves", 2, "-v2-serve")),
        (ended(TRAINS_2, done(SECOND)), replace(AGAIN, text="new", is_restarted=True), ("serves", 2, "-v2-serve")),
        (ended(TRAINS_2, replace(SECOND, state=VersionState.DIVERGED)), AGAIN, ("serves", 1, "-serve-4")),
        (begun(SERVES_2), AGAIN, Resume),
        (begun(SERVES_2), replace(AGAIN, text=""), Resume),
        (begun(SERVES_2), replace(AGAIN, start=1), Resume),
        (begun(SERVES_2), replace(AGAIN, start=2), ("trains 3 from 2", 2, "-v3")),
        (begun(SERVES_2), replace(AGAIN, text="more"), ("trains 3 from 2", 2, "-v3")),
        (begun(SERVES_2), replace(AGAIN, text="more", start=1), ("trains 3 from 1", 2, "-v3")),
        (begun(SERVES_2), HostRequest(serves=1), ("serves", 1, "-serve-5")),
        (begun(replace(SERVES_2, answering=1)), HostRequest(serves=1), Resume),
        (begun(replace(SERVES_2, answering=1)), replace(AGAIN, text="more"), ("trains 3 from 1", 1, "-v3")),
    ],
)
def test_what_a_host_does_next(standing, wish, expected):
    goal = next_goal(standing, wish)
    assert summary(goal) == expected
    if isinstance(goal, Goal) and standing.notice is not None:
        draft = notice(goal.number, *goal.versions, founders=())
        assert draft.continues(standing.notice, has_decided=standing.has_decided)
        assert goal.number > standing.notice.number


def test_a_host_skips_the_number_and_the_timeline_with_which_the_members_may_serve():
    standing = ended(replace(TRAINS_1, fallback=Fallback({}, {})), done(FIRST))
    after_rollback = CheckpointId(TRAINS_1.first_timeline + 1, 6)
    goal = next_goal(replace(standing, manifests=frozenset({"c1", after_rollback.folder})), HostRequest())
    assert (goal.number, goal.first_timeline) == (3, after_rollback.timeline + 2)


def test_changed_data_wait_for_the_next_version():
    assert "next version will take them" in next_goal(begun(TRAINS_2), HostRequest(text="changed")).note
    assert not next_goal(begun(TRAINS_2), HostRequest(text="t2")).note


@pytest.mark.parametrize(
    ("later", "earlier", "has_decided", "expected"),
    [
        (notice(2, replace(FIRST, run=""), founders=()), TRAINS_1, False, True),
        (notice(2, replace(FIRST, run=""), founders=()), TRAINS_1, True, False),
        (notice(9, replace(FIRST, run="other")), SERVES_1, False, False),
        (notice(9, done(replace(FIRST, run="other"))), TRAINS_1, True, False),
        (notice(9, done(FIRST)), TRAINS_2, True, False),
        (notice(9, done(FIRST), done(replace(SECOND, run="other"))), SERVES_2, False, False),
        (notice(9, done(FIRST), replace(SECOND, state=VersionState.ABANDONED)), TRAINS_2, True, True),
        (SERVES_2, TRAINS_1, True, True),
    ],
)
def test_a_notice_continues_another_only_with_all_its_trainings(later, earlier, has_decided, expected):
    assert later.continues(earlier, has_decided=has_decided) == expected


def kinds(effects):
    return [type(one) for one in effects]


def answer(offered, decision=""):
    return life.Answered((life.Answer("host", offered, b"signed", decision),))


def guest(standing):
    machine = GuestLife()
    assert machine.handle(0, life.Inspected(standing)) == [life.Ask()]
    return machine


def gathering_host(standing=None):
    machine = HostLife(HostRequest(text="t1"))
    (draft,) = machine.handle(0, life.Inspected(standing or StoredState()))
    machine.handle(0, life.Drafted(notice(draft.goal.number, *draft.goal.versions, founders=())))
    return machine


@pytest.mark.parametrize("comes", [False, True])
def test_a_later_run_waits_a_while_for_all_members_of_the_last_one(comes):
    machine = gathering_host(replace(ended(TRAINS_1, done(FIRST)), members={"a": "Ada", "b": "Bo"}))
    machine.handle(0, life.Arrivals({}))
    publish, _ = machine.handle(100, life.Arrivals({"a": None}))
    assert publish.notice.missing == "Bo may still come."
    assert kinds(machine.handle(99 + RETURN_S, life.Tick())) == [life.ShowLobby]
    present = {"a": None, "b": None} if comes else {"a": None}
    event = life.Arrivals(present) if comes else life.Tick()
    assert machine.handle(100 + RETURN_S - comes, event) == [life.Plan(present)]


def follows_first_notice(machine, now, *decision):
    """Return what a founder does, once her folder has said that she has confirmed the list of founders."""
    assert kinds(machine.handle(now, answer(TRAINS_1, *decision))) == [life.Keep, life.Inspect]
    machine.handle(now, life.Inspected(StoredState(TRAINS_1)))
    return kinds(machine.handle(now, answer(TRAINS_1, *decision)))


def test_a_guest_applies_and_then_starts_with_the_founded_notice():
    machine = guest(StoredState())
    draft = answer(notice(1, FIRST, founders=()))
    assert machine.handle(0, draft)[-1] == life.Ask(draft.answers[0])
    assert kinds(machine.handle(0, draft)) == [life.Wait]
    machine.handle(1, life.Tick())
    assert follows_first_notice(machine, 1) == [life.StartRun]


@pytest.mark.parametrize(
    ("is_job", "is_leaving", "effect"),
    [(True, False, life.EndJob(is_removed=True)), (True, True, life.Wait(REMOVED)), (False, False, life.Wait(REMOVED))],
)
def test_the_job_of_a_removed_guest_ends_unless_it_still_hands_over(is_job, is_leaving, effect):
    machine = GuestLife(is_job=is_job)
    machine.handle(0, life.Inspected(begun(TRAINS_1, is_removed=True, is_leaving=is_leaving)))
    assert machine.handle(0, life.Answered(())) == [effect]


def test_a_guest_starts_from_her_own_notice_while_nobody_is_on():
    assert guest(begun(TRAINS_2)).handle(0, life.Answered(())) == [life.StartRun(TRAINS_2)]


@pytest.mark.parametrize("offered", [notice(5, FIRST, founders=()), notice(5, replace(FIRST, run="new")), SERVES_1])
def test_a_guest_shows_her_notice_to_a_host_with_an_old_folder_and_keeps_it(offered):
    effects = guest(begun(TRAINS_2)).handle(0, answer(offered, "decision"))
    assert effects[0] == life.Correct("host", has_decided=True) and effects[-1] == life.StartRun(TRAINS_2)
    assert life.Keep not in kinds(effects)


def test_a_guest_leaves_a_start_that_has_decided_nothing_when_the_host_has_gone_back():
    machine = guest(StoredState(notice(2, replace(FIRST, run="restart"))))
    assert follows_first_notice(machine, 0, "decision") == [life.StartRun]


def test_a_guest_whose_run_goes_on_asks_now_and_then():
    machine = guest(begun(TRAINS_2))
    machine.handle(0, life.Answered(()))
    asked = [step for step in range(1, 30) if machine.handle(step * WATCH_S, life.Tick(step))]
    assert asked == [SLOW_WATCH_S / WATCH_S, 2 * SLOW_WATCH_S / WATCH_S]


def test_a_guest_asks_only_while_her_run_stands_still_and_follows_a_later_notice():
    machine = guest(begun(TRAINS_1))
    machine.handle(0, life.Answered(()))
    assert machine.handle(WATCH_S, life.Tick(3)) == []
    assert machine.handle(2 * WATCH_S, life.Tick(3)) == [life.Inspect()]
    assert machine.handle(2 * WATCH_S, life.Inspected(begun(TRAINS_1))) == [life.Ask()]
    assert machine.handle(2 * WATCH_S, answer(SERVES_2)) == [life.Say(FOLLOWS), life.StopRun()]
    assert machine.handle(3 * WATCH_S, RunEnded("stopped")) == [life.End(restarts=True)]


def test_a_guest_who_has_finished_helps_the_others_to_finish():
    machine = guest(begun(TRAINS_1, has_finished=True))
    assert kinds(machine.handle(0, answer(TRAINS_1))) == [life.Wait]
    machine.handle(UNFINISHED_S, life.Tick())
    assert kinds(machine.handle(UNFINISHED_S, answer(TRAINS_1))) == [life.StartRun]


@pytest.mark.parametrize(("is_left_out", "effect"), [(True, life.EndJob), (False, life.StartRun)])
def test_only_a_lab_of_the_last_cut_helps_the_others_to_finish(is_left_out, effect):
    trains = replace(TRAINS_1, settings=TRAINS_1.settings | {"serve.after_training": False})
    machine = GuestLife(is_job=True, is_left_out=is_left_out)
    machine.handle(0, life.Inspected(begun(trains, has_finished=True)))
    assert kinds(machine.handle(0, answer(trains))) == [life.Wait]
    machine.handle(SLOW_WATCH_S, life.Tick())
    assert kinds(machine.handle(SLOW_WATCH_S, answer(trains))) == [effect]


def test_a_guest_returns_to_serving_when_the_host_gives_her_gathering_up():
    machine = guest(begun(SERVES_1))
    machine.handle(0, answer(notice(3, done(FIRST), SECOND, founders=())))
    effects = []
    for now in range(round(UNFINISHED_S) + 3):
        effects = machine.handle(now, life.Answered(())) or effects
        machine.handle(now, life.Tick())
    assert effects == [life.StartRun(SERVES_1)]


def test_a_host_stores_her_notice_before_anybody_hears_of_it():
    machine = gathering_host()
    assert machine.handle(0, life.Arrivals({})) == [life.Plan({})]
    assert machine.handle(0, life.Planned(Shortfall(0.5, "One more.")))[0].notice.missing == "One more."
    assert kinds(machine.handle(1, life.Planned(TRAINS_1)))[:2] == [life.Keep, life.Publish]
    assert machine.handle(2, life.Tick()) == []
    machine.handle(2, life.Told("a"))
    assert machine.handle(3, life.Tick()) == [life.CloseLobby(), life.StartRun(TRAINS_1)]
    assert machine.handle(9, RunEnded("finished")) == [life.MarkFinished(TRAINS_1), life.End(restarts=True)]


def test_a_founder_who_has_gone_does_not_hold_the_start_up():
    machine = gathering_host()
    machine.handle(0, life.Planned(TRAINS_1))
    assert kinds(machine.handle(TELL_S, life.Tick())) == [life.CloseLobby, life.StartRun]


def test_a_host_with_an_early_copy_adopts_the_training_that_a_guest_shows():
    machine = gathering_host(StoredState(notice(1, FIRST, founders=())))
    effects = machine.handle(0, life.Corrected(TRAINS_1, b"signed", has_decided=True))
    assert effects[1:] == [life.CloseLobby(), life.Keep(TRAINS_1, b"signed", has_begun=True), life.Inspect()]
    assert machine.handle(0, life.Inspected(begun(TRAINS_1))) == [life.StartRun(TRAINS_1)]


def running_host(standing, wish=None):
    machine = HostLife(wish or HostRequest())
    assert life.StartRun in kinds(machine.handle(0, life.Inspected(standing)))
    return machine


def test_a_host_who_runs_an_old_notice_stops_and_then_adopts_the_later_one():
    machine = running_host(begun(SERVES_1))
    assert machine.handle(0, life.Corrected(SERVES_2, b"signed", has_decided=True)) == [life.Inspect()]
    assert kinds(machine.handle(0, life.Inspected(begun(SERVES_1)))) == [life.Say, life.StopRun]
    adopted = life.Keep(SERVES_2, b"signed", has_begun=True)
    assert machine.handle(5, RunEnded("stopped")) == [adopted, life.End(restarts=True)]


@pytest.mark.parametrize(("shown", "said"), [(TRAINS_1, []), (notice(7, replace(FIRST, run="other")), [life.Say])])
def test_no_guest_makes_a_host_give_up_what_she_has(shown, said):
    machine = running_host(begun(TRAINS_2))
    machine.handle(0, life.Corrected(shown, b"signed", has_decided=True))
    assert kinds(machine.handle(0, life.Inspected(begun(TRAINS_2)))) == said


@pytest.mark.parametrize("has_decided", [False, True])
@pytest.mark.parametrize("fate", ["stays", "removed", "revoked"])
@pytest.mark.parametrize("stored", [TRAINS_1, SERVES_1, TRAINS_2])
def test_a_start_does_not_wait_for_a_barred_founder_whose_command_still_calls(stored, fate, has_decided):
    first = Charter("club", (), 1, "", "Olga", "hers")
    standing = begun(replace(stored, charters=(first,)), has_decided=has_decided)
    machine = running_host(standing)
    if fate == "removed":
        standing = replace(standing, amended=(first, replace(first, removed=(Seat("Ada", "", "a", ()),), number=1)))
    elif fate == "revoked":
        standing = replace(standing, revoked=("Ada",))
    machine.handle(0, life.Heard(frozenset({"a"})))
    assert machine.handle(0, life.Inspected(standing)) == []
    machine.handle(SILENT_S, life.Heard(frozenset({"a"})))
    expected = [] if has_decided or fate == "stays" else [life.Say, life.MarkGivenUp, life.StopRun]
    assert kinds(machine.handle(SILENT_S, life.Inspected(standing))) == expected


def test_a_host_who_lacks_a_manifest_trains_on_as_soon_as_she_has_it():
    machine = running_host(begun(SERVES_1, manifests=frozenset()), AGAIN)
    assert machine.handle(INSPECT_S, life.Tick()) == [life.Inspect()]
    assert machine.handle(INSPECT_S, life.Inspected(begun(SERVES_1))) == [life.StopRun()]
    assert machine.handle(9, RunEnded("stopped")) == [life.End(restarts=True)]


@pytest.mark.parametrize(
    ("stored", "change", "stops"),
    [
        (TRAINS_1, {"admission": "trustees"}, False),
        (TRAINS_1, {"authority": "new"}, True),
        (SERVES_1, {"trustees": ("new",)}, False),
        (SERVES_1, {"admission": "trustees"}, True),
        (SERVES_1, {"removed": (Seat("Ada", "", "a", ()),)}, False),
        (SERVES_1, {"removed": (Seat("Ada", "", "a", ()), Seat("Bo", "", "b", ()))}, True),
    ],
)
def test_a_new_charter_ends_a_run_only_if_that_cannot_follow_it(stored, change, stops):
    first = Charter("club", (), 1, "", "Olga", "hers")
    standing = begun(replace(stored, charters=(first,)), members={"a": "Ada", "b": "Bo"})
    amended = replace(standing, amended=(first, replace(first, **change, number=1)))
    assert running_host(standing).handle(0, life.Inspected(amended)) == [life.StopRun()] * stops


def test_damage_while_serving_starts_the_club_again_and_ctrl_c_does_not():
    failed = RunEnded("failed", damaged="c1")
    assert running_host(begun(SERVES_1)).handle(0, failed) == [life.MarkDamaged("c1"), life.End(restarts=True)]
    interrupted = RunEnded("finished", is_interrupted=True)
    assert running_host(begun(TRAINS_1)).handle(0, interrupted)[-1] == life.End(restarts=False)


@pytest.mark.parametrize(("loss", "answering"), [(1.0, 2), (2.04, 2), (None, 2), (2.06, 1)])
def test_a_worse_version_does_not_take_over_until_the_host_says_so(loss, answering):
    first = replace(done(Version(1, run="a")), loss=2.0)
    second = Version(2, parent=1, run="b")
    standing = ended(notice(3, first, second, answering=1), replace(done(second), first_loss=2.0, loss=loss))
    assert next_goal(standing, HostRequest(is_restarted=True)).answering == answering
    assert next_goal(standing, HostRequest(serves=2)).answering == 2


@pytest.mark.parametrize("answering", [1, 2])
def test_the_advice_for_a_version_that_is_trained_already_trains_the_next(answering):
    standing = begun(replace(SERVES_2, answering=answering))
    start = int(re.search(r"--from (\d+)", next_goal(standing, AGAIN).note)[1])
    assert summary(next_goal(standing, replace(AGAIN, start=start))) == ("trains 3 from 2", answering, "-v3")


def test_no_start_is_advised_for_another_try_of_a_version_that_has_diverged():
    standing = begun(notice(4, done(FIRST), replace(SECOND, state=VersionState.DIVERGED), answering=1))
    assert "change a setting" in next_goal(standing, AGAIN).note
    assert summary(next_goal(standing, replace(AGAIN, settings="s3"))) == ("trains 3 from 1", 1, "-v3")


def failed_founder():
    machine = guest(StoredState())
    follows_first_notice(machine, 0)
    assert machine.handle(1, RunEnded("failed", failure="Too little memory.")) == [life.Ask()]
    return machine


def test_a_founder_who_fails_before_the_first_step_makes_the_host_cut_again():
    ada = failed_founder()
    assert kinds(ada.handle(2, life.Answered(()))) == [life.Wait, life.Ask]
    assert ada.handle(3, answer(TRAINS_1))[0] == life.Correct("host", False, "Too little memory.")

    olga = gathering_host()
    olga.handle(0, life.Planned(TRAINS_1))
    olga.handle(TELL_S, life.Tick())
    assert olga.handle(20, life.Corrected(TRAINS_1, b"", False, "Too little memory.", "a")) == [life.Inspect()]
    said, stop = olga.handle(20, life.Inspected(StoredState(TRAINS_1)))
    assert "Ada could not start: Too little memory." in said.text and stop == life.StopRun()
    assert olga.handle(21, RunEnded("stopped")) == [life.End(restarts=True)]
    assert next_goal(StoredState(TRAINS_1), HostRequest(is_restarted=True)).number == 2

    assert ada.handle(30, answer(notice(2, FIRST, founders=())))[-1] == life.End(restarts=False)
    assert failed_founder().handle(1 + REPORT_S, life.Answered(())) == [life.End(restarts=False)]


@pytest.mark.parametrize(("peer_id", "standing"), [("stranger", StoredState(TRAINS_1)), ("a", begun(TRAINS_1))])
def test_nobody_but_a_founder_stops_a_start_and_nobody_stops_a_run_that_has_begun(peer_id, standing):
    machine = running_host(begun(TRAINS_1))
    machine.handle(0, life.Corrected(TRAINS_1, b"", False, "A pretext.", peer_id))
    assert machine.handle(0, life.Inspected(standing)) == []
