"""What a Slurm job does when it ends. Slurm's commands are scripts that answer as the real ones do."""

from __future__ import annotations

import functools
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import types
from datetime import datetime

import pytest

from actors.interface.config import MeshConfig
from actors.run_events.checkpoints import CheckpointCompleted
from orchestrator.cli.main import main
from orchestrator.club.folder.host_record import Training
from orchestrator.club.network.port import with_port
from orchestrator.config.run_config import ConfigError
from orchestrator.run.ending.errors import TerminatedError
from orchestrator.run.ending.interrupts import INTERRUPTED, ignore_sigterm
from orchestrator.run.ending.own_process import WARNED, terminate_self
from orchestrator.slurm import idle_watch, job, job_cluster, requeue, retries, slurm_seats, time_limit
from orchestrator.slurm.array_tasks import claim_tickets
from orchestrator.slurm.common_start import MAX_FRUITLESS_STARTS, MAX_STALLED_PERIODS
from orchestrator.slurm.idle_watch import IdleState, IdleWatch
from orchestrator.slurm.job import address_among_nodes
from orchestrator.slurm.requeue import requeue_if_due
from tessera import runs
from tessera.callbacks import CallbackList
from tessera.watcher import Watcher
from tests.actors.steps.support.builders import commit_record

RUNNING = "JobId=7 JobState=RUNNING Reason=None Restarts=0 PreemptTime=None"
TIME_IS_UP = "JobId=7 JobState=COMPLETING Reason=TimeLimit Restarts=0 PreemptTime=None"
GRACE_BEGAN = "PreemptTime=2027-01-02T10:00:00"
PREEMPTED = f"JobId=7 JobState=COMPLETING Reason=None Restarts=0 EndTime=2027-01-02T10:00:01 {GRACE_BEGAN}"
CANCELLED = "JobId=7 JobState=COMPLETING Reason=None Restarts=0 PreemptTime=None"


def task(number, index, state="RUNNING"):
    """Return the record of a task of array 7."""
    return f"JobId={number} ArrayJobId=7 ArrayTaskId={index} JobName=x UserId=ada(5) JobState={state} Restarts=0"


class Slurm:
    def __init__(self, folder):
        self.folder = folder

    def program(self, name, script):
        (self.folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.folder / name).chmod(0o755)

    def shows(self, fields, first=":"):
        """Let `scontrol` answer with these fields, after a line of shell."""
        requeued = self.folder / "requeued"
        self.program("scontrol", f'{first}\n[ "$1" = requeue ] && echo "$2" >> {requeued} || echo "{fields}"')

    @property
    def requeued(self):
        return (self.folder / "requeued").read_text().split() if self.has_requeued else []

    @property
    def has_requeued(self):
        return (self.folder / "requeued").exists()


@pytest.fixture
def slurm(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "0")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(requeue, "RETRY_PAUSES_S", (0.0, 0.0))
    slurm = Slurm(tmp_path)
    slurm.shows(RUNNING)
    INTERRUPTED.clear()
    WARNED.clear()
    yield slurm
    INTERRUPTED.clear()
    WARNED.clear()


@pytest.mark.parametrize(
    ("fields", "is_warned", "has_progressed", "requeues", "words"),
    [
        (RUNNING, True, True, True, "time limit"),
        (RUNNING, True, False, False, "a longer --time"),
        ("JobState=COMPLETING Reason=TimeLimit PreemptTime=None", False, True, True, "time limit"),
        ("JobState=RUNNING PreemptTime=2027-01-02T10:00:00", False, False, True, "preempted"),
        ("JobState=COMPLETING Restarts=1", False, True, False, "was requeued"),
        ("JobState=COMPLETING Reason=None PreemptTime=None", True, True, False, "by a user"),
        (f"{RUNNING} Comment=x Reason=TimeLimit", False, True, False, "by a user"),
        (
            "JobId=7 JobName=a Reason=TimeLimit UserId=ada(5) JobState=COMPLETING Reason=None",
            False,
            True,
            False,
            "user",
        ),
        (PREEMPTED, False, False, True, "preempted"),
        (f"JobState=COMPLETING Reason=None EndTime=2027-01-02T10:00:09 {GRACE_BEGAN}", False, True, False, "by a user"),
        (
            f"JobState=COMPLETING Reason=TimeLimit EndTime=2027-01-02T10:05:00 {GRACE_BEGAN}",
            False,
            False,
            True,
            "preem",
        ),
        (f"JobState=CANCELLED {GRACE_BEGAN}", True, True, False, "by a user"),
    ],
    ids=[
        *("warned", "no progress", "time is up", "preempted", "requeued", "cancelled after a warning", "comment"),
        *("name", "killed for another job", "cancelled in its grace time", "grace time is up", "cancelled"),
    ],
)
def test_only_a_job_that_the_scheduler_ends_requeues_itself(slurm, fields, is_warned, has_progressed, requeues, words):
    slurm.shows(fields)
    if is_warned:
        WARNED.set()
    said = []
    requeue_if_due(said.append, has_progressed=has_progressed)
    assert slurm.has_requeued == requeues and words in said[0]


def test_a_refused_requeue_says_why_and_how_to_continue(slurm):
    slurm.program("scontrol", f'[ "$1" = requeue ] && echo "operation is disabled" >&2 && exit 1; echo "{RUNNING}"')
    WARNED.set()
    said = []
    requeue_if_due(said.append, has_progressed=True)
    assert "operation is disabled" in said[-1] and "submit the same line again" in said[-1]


@pytest.mark.parametrize(("state", "requeued"), [("RUNNING", ["7_3"]), ("COMPLETING", [])])
def test_the_task_with_the_id_of_its_array_goes_by_its_own_record_and_requeues_only_itself(slurm, state, requeued):
    slurm.shows("\n".join([task(8, 1, "COMPLETED"), task(9, 2), task(7, 3, state)]))
    WARNED.set()
    said = []
    requeue_if_due(said.append, has_progressed=True)
    assert slurm.requeued == requeued and said[0].startswith("Job 7_3 ")


def test_a_job_that_a_task_has_submitted_does_not_requeue_that_task(slurm, monkeypatch):
    monkeypatch.setenv("SLURM_ARRAY_JOB_ID", "36")
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "3")
    WARNED.set()
    requeue_if_due(print, has_progressed=True)
    assert slurm.requeued == ["7"]


@pytest.mark.parametrize("verb", ["--oneliner", "requeue"])
def test_a_busy_controller_is_asked_again(slurm, verb):
    failed = slurm.folder / "failed"
    slurm.shows(TIME_IS_UP, first=f'[ "$1" = {verb} ] && mkdir {failed} && exit 1')
    requeue_if_due(print, has_progressed=True)
    assert failed.exists() and slurm.requeued == ["7"]


def test_a_requeue_whose_answer_is_lost_is_not_repeated(slurm):
    requeued = slurm.folder / "requeued"
    lost = f'[ "$1" = requeue ] && echo 7 >> {requeued} && exit 1; [ -e {requeued} ] && echo Restarts=1 && exit'
    slurm.shows(TIME_IS_UP, first=lost)
    said = []
    requeue_if_due(said.append, has_progressed=True)
    assert slurm.requeued == ["7"] and "was requeued" in said[-1]


def test_a_controller_that_hangs_is_given_up(slurm, monkeypatch):
    monkeypatch.setattr(job, "ANSWER_S", 0.01)
    slurm.program("scontrol", "exec tail -f /dev/null")
    said = []
    requeue_if_due(said.append, has_progressed=True)
    assert "has not answered" in said[-1] and "submit the same line again" in said[-1]


def test_a_job_trains_although_the_controller_fails_at_its_start(slurm, monkeypatch, capsys):
    monkeypatch.setattr(runs, "run", lambda *_: 0)
    slurm.program("scontrol", "echo Unable to contact slurm controller >&2; exit 1")
    assert main(["slurm", "train"]) == 0 and "Unable to contact" in capsys.readouterr().out


def test_the_commit_that_a_job_has_restored_is_no_progress():
    watcher = Watcher(CallbackList([]))
    for commit, has_advanced in ((7, False), (7, False), (8, True)):
        watcher.commit(commit_record(commit, slot=commit))
        assert watcher.has_advanced == has_advanced


def stop_slowly(monkeypatch, save, *settings, signal_it, has_checkpoint=True):
    """Let the job's run call `save` in the place of its last checkpoint, after `signal_it` has stopped it."""
    events = [types.SimpleNamespace(name=CheckpointCompleted.__name__)] if has_checkpoint else []
    monkeypatch.setattr(Watcher, "telemetry", types.SimpleNamespace(events=lambda: events, run_continues=False))

    def run(command, config, line, console, watcher):
        watcher.trains = True
        with pytest.raises(TerminatedError):
            signal_it()
        INTERRUPTED.set()
        ignore_sigterm()
        save(events)
        return 130

    monkeypatch.setattr(runs, "run", run)
    return main(["slurm", "train", *settings])


@pytest.fixture
def decided(monkeypatch):
    """An event that is set when the job has decided about its requeue."""
    event = threading.Event()
    decide = requeue.Requeuer.decide
    monkeypatch.setattr(requeue.Requeuer, "decide", lambda self: (decide(self), event.set()))
    return event


@pytest.mark.parametrize(
    ("is_warned", "fields", "requeued"),
    [(True, TIME_IS_UP, ["7"]), (False, PREEMPTED, ["7"]), (True, CANCELLED, [])],
    ids=["time limit", "preemption", "scancel"],
)
def test_slurms_sigterm_is_answered_while_the_save_goes_on(slurm, monkeypatch, decided, is_warned, fields, requeued):
    def terminate():
        slurm.shows(fields)
        os.kill(os.getpid(), signal.SIGTERM)

    def save(events):
        if is_warned:
            terminate()
        assert decided.wait(600) and slurm.requeued == requeued

    signal_it = (lambda: signal.raise_signal(signal.SIGUSR1)) if is_warned else terminate
    assert stop_slowly(monkeypatch, save, signal_it=signal_it) == 130
    assert slurm.requeued == requeued


@pytest.mark.parametrize("signal_it", [lambda: signal.raise_signal(signal.SIGUSR2), terminate_self])
def test_a_warning_or_a_grace_time_leaves_the_save_all_its_time(slurm, monkeypatch, signal_it):
    """`terminate_self` passes on the SIGTERM that only the nodes get when a grace time begins."""
    calls = []
    monkeypatch.setattr(requeue.Requeuer, "decide", lambda self: calls.append(threading.current_thread()))
    assert stop_slowly(monkeypatch, lambda events: None, signal_it=signal_it) == 130
    assert calls == [threading.main_thread()]


def test_a_first_checkpoint_that_is_completed_after_the_time_limit_still_requeues(slurm, monkeypatch, decided):
    def save(events):
        assert decided.wait(600) and not slurm.has_requeued
        events.append(types.SimpleNamespace(name=CheckpointCompleted.__name__))

    slurm.shows(TIME_IS_UP)
    stop_slowly(monkeypatch, save, signal_it=lambda: signal.raise_signal(signal.SIGTERM), has_checkpoint=False)
    assert slurm.requeued == ["7"]


def test_a_site_that_has_only_waited_for_the_others_is_requeued(slurm, monkeypatch):
    site = ["mesh.invitation_dir=/invitation", "mesh.participants=[amber-bear]"]
    warn = functools.partial(signal.raise_signal, signal.SIGUSR1)
    assert stop_slowly(monkeypatch, lambda events: None, *site, signal_it=warn, has_checkpoint=False) == 130
    assert slurm.requeued == ["7"]


def test_an_inherited_count_of_restarts_does_not_hide_a_requeue(slurm, monkeypatch, capsys):
    def be_requeued():
        assert job.restart_count() == 0
        slurm.shows(CANCELLED.replace("Restarts=0", "Restarts=1"))
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    stop_slowly(monkeypatch, lambda events: None, signal_it=be_requeued)
    assert capsys.readouterr().out.count("was requeued") == 1 and not slurm.has_requeued


def test_srun_gets_no_options_from_the_job_that_has_submitted_this_one(slurm, monkeypatch):
    inherited = ["SLURM_MEM_PER_CPU", "SLURM_GPUS_PER_TASK", "SRUN_CPUS_PER_TASK", "SLURM_TRES_PER_TASK", "SLURM_HINT"]
    inherited += ["SLURM_STDOUTMODE", "SLURM_EXCLUSIVE", "SLURM_HET_SIZE", "SLURM_JOB_ID_HET_GROUP_1"]
    needed = ["SLURM_CONF", "SLURM_JOB_NODELIST", "SLURM_TMPDIR"]
    for name in (*inherited, *needed):
        monkeypatch.setenv(name, "1")
    slurm.program("srun", f'(echo "$@"; env | cut -d= -f1) > {slurm.folder}/seen')
    assert main(["slurm", "join", "tessera-open1-abc"]) == 0
    seen = set((slurm.folder / "seen").read_text().split())
    assert seen >= {"--mem=0", *needed} and not seen & set(inherited)


def test_a_heterogeneous_job_is_told_which_nodes_it_uses(slurm, monkeypatch, capsys):
    monkeypatch.setattr(runs, "run", lambda *_: 0)
    slurm.shows("JobId=7 HetJobId=7 HetJobOffset=0 Restarts=0\nJobId=8 HetJobId=7 HetJobOffset=1 Restarts=0")
    assert main(["slurm", "train"]) == 0 and "only the nodes of the component" in capsys.readouterr().out


def test_a_run_id_belongs_to_one_task_of_an_array_until_that_leaves_the_queue(slurm, monkeypatch, capsys):
    def train(number, *settings):
        monkeypatch.setenv("SLURM_JOB_ID", number)
        return main(["slurm", "train", *settings])

    monkeypatch.setattr(runs, "run", lambda *_: 0)
    slurm.shows(f"{task(8, 1, 'PENDING')}\n{task(7, 2)}")
    assert [train("8", "run_id=lab"), train("7", "run_id=lab"), train("8", "run_id=lab")] == [0, 2, 0]
    assert "Task 7_1 of this array has run_id=lab" in capsys.readouterr().err
    assert train("7", "run_id=lab-2") == 0
    slurm.shows(f"{task(8, 1, 'COMPLETED')}\n{task(7, 2)}")
    assert train("7", "run_id=lab") == 0


def test_the_tasks_of_an_array_take_different_tickets_and_keep_them(slurm, monkeypatch):
    def take(number):
        monkeypatch.setenv("SLURM_JOB_ID", number)
        return "".join(claim_tickets("abcde", job.job_fields()))

    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "2")
    slurm.shows("\n".join([task(8, 1), task(9, 2), task(7, 3)]))
    assert [take("8"), take("9")] == ["ab", "cd"]
    with pytest.raises(ConfigError, match="No 2 tickets are left for task 7_3"):
        take("7")
    slurm.shows("\n".join([task(8, 1, "CANCELLED"), task(9, 2), task(7, 3)]))
    assert [take("9"), take("7")] == ["cd", "ab"]


def test_the_head_listens_on_the_route_to_another_node(slurm, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_NODELIST", "a,b")
    monkeypatch.setenv("SLURMD_NODENAME", "a")
    slurm.program("sinfo", "echo a a.invalid; echo b 127.0.0.2")
    assert address_among_nodes() == "127.0.0.1"


@pytest.mark.parametrize(("code", "expected"), [(0, 0), (130, 0), (1, 1)], ids=["finished", "stopped", "failed"])
def test_a_job_keeps_its_model_and_is_not_requeued_without_a_signal(slurm, monkeypatch, code, expected):
    configs = []
    monkeypatch.setattr(runs, "run", lambda command, config, *_: configs.append(config) or code)
    slurm.shows(RUNNING)
    assert main(["slurm", "train", "train.steps=3"]) == expected
    assert configs[0].ray.address == "slurm" and not slurm.has_requeued


def test_a_job_that_is_preempted_before_it_trains_is_requeued(slurm, monkeypatch):
    monkeypatch.setattr(runs, "run", lambda *_: signal.raise_signal(signal.SIGUSR1))
    slurm.shows("JobState=RUNNING PreemptTime=2027-01-02T10:00:00")
    assert main(["slurm", "train"]) == 130 and slurm.has_requeued


def test_a_host_on_one_node_runs_in_a_step_which_a_grace_time_signals(slurm, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "1")
    slurm.program("srun", f'echo "$@ ${slurm_seats.HOSTS}" > {slurm.folder}/arguments')
    assert main(["slurm", "host", "--continue", "train.steps=10"]) == 0
    words = (slurm.folder / "arguments").read_text().split()
    assert "--ntasks=1" in words and words[-4:] == [slurm_seats.__name__, "--continue", "train.steps=10", "1"]


def test_each_node_joins_with_the_same_public_line(slurm, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "3")
    slurm.program("srun", f'echo "$@" > {slurm.folder}/arguments')
    assert main(["slurm", "join", "tessera-open1-abc", "--name", "Ada"]) == 0
    words = (slurm.folder / "arguments").read_text().split()
    assert "--ntasks=3" in words and words[-4:] == [slurm_seats.__name__, "tessera-open1-abc", "--name", "Ada"]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["train", "ray.address=auto"], "its own Ray cluster"),
        (["host"], "--nodes=1"),
        (["host", "--service"], "not take --service"),
        (["join", "--background"], "neither --background"),
        (["join", "--ticket-file", os.devnull], "no complete ticket"),
        (["join", "tessera1-abc"], "a ticket for each"),
    ],
)
def test_what_a_job_cannot_do_is_refused_in_one_sentence(slurm, monkeypatch, capsys, arguments, words):
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "2")
    assert main(["slurm", *arguments]) == 2 and words in capsys.readouterr().err


def test_outside_of_a_job_the_command_names_sbatch(monkeypatch, capsys):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    assert main(["slurm", "train"]) == 2 and "sbatch --gpus-per-node=1" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(("name", "fields"), [("SIGUSR1", RUNNING), ("SIGTERM", PREEMPTED)], ids=["warning", "kill"])
def test_a_signal_during_the_imports_requeues_the_job(slurm, name, fields):
    slurm.shows(fields)
    program = f"""
import os, signal, sys
import orchestrator.__main__ as entry
entry.check_packages = lambda: os.kill(os.getpid(), signal.{name})
sys.exit(entry.main())
"""
    done = subprocess.run([sys.executable, "-c", program, "slurm", "join"], capture_output=True, text=True, check=False)
    assert (done.returncode, slurm.requeued) == (130, ["7"]), done.stderr


LIMITED = MeshConfig(idle_limit_s=600)
ABSENT = IdleState(LIMITED, "waiting for north (stage 1)", has_stepped=False)


def watch_at(slurm, fields, *polls):
    """Let a new attempt see these (time, state). Return the commands that have changed the job, and its lines."""
    calls = slurm.folder / "calls"
    calls.write_text("")
    slurm.program("scontrol", f'[ "$1" = --oneliner ] && echo "{fields}" || echo "$@" >> {calls}')
    said = []
    watch = IdleWatch("labs", said.append)
    for now, state in polls:
        watch.poll(now, state)
    return calls.read_text().splitlines(), said


def test_a_job_that_has_waited_in_vain_names_the_lab_and_requeues_for_the_common_start(slurm):
    calls, said = watch_at(slurm, RUNNING, (100, ABSENT), (699, ABSENT), (700, ABSENT), (701, ABSENT))
    assert calls == ["requeue 7", "update JobId=7 StartTime=now+2900"]
    assert ["north" in line for line in said] == [True, True] and "00:11:40" in said[0] and "01:00:00" in said[1]


@pytest.mark.parametrize(
    ("fields", "state"),
    [
        (RUNNING, IdleState(MeshConfig(idle_limit_s=0, max_idle_s=0), ABSENT.awaited, has_stepped=False)),
        (RUNNING, IdleState(LIMITED, "", has_stepped=False)),
        (CANCELLED, ABSENT),
        (f"{RUNNING} EligibleTime=2027-01-02T10:00:00 StartTime=2027-01-02T11:00:00", ABSENT),
    ],
    ids=["no limit", "all are there", "cancelled", "queued for long"],
)
def test_other_jobs_are_not_requeued(slurm, fields, state):
    assert watch_at(slurm, fields, (100, state), (3000, state))[0] == []


def test_a_job_is_held_after_many_starts_without_a_step_and_counts_anew_after_one(slurm, monkeypatch):
    def attempt(number, *first):
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(number))
        start = number * MAX_STALLED_PERIODS * 3600
        polls = [(start + now, state) for now, state in (*first, (100, ABSENT), (700, ABSENT))]
        return watch_at(slurm, RUNNING, *polls)[0][0]

    last = MAX_FRUITLESS_STARTS - 1
    assert [attempt(last - 1), attempt(last), attempt(last + 1)] == ["requeue 7", "requeuehold 7", "requeue 7"]
    assert attempt(100, (0, IdleState(LIMITED, "", has_stepped=True))) == "requeue 7"
    assert [attempt(100 + last), attempt(101 + last)] == ["requeue 7", "requeuehold 7"]


def test_a_job_remembers_over_its_attempts_since_when_the_run_has_stalled(slurm, monkeypatch):
    absent = IdleState(MeshConfig(), ABSENT.awaited, has_stepped=False)

    def attempt(number, hour, *first):
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(number))
        polls = [*first, (0, absent), (600, absent), (5400, absent)]
        return watch_at(slurm, RUNNING, *((3600 * hour + now, state) for now, state in polls))[0]

    assert attempt(0, 0) == attempt(1, 2) == ["requeue 7"]
    assert attempt(2, 13) == ["requeue 7", "update JobId=7 StartTime=now+3000"]
    assert attempt(3, 14, (0, IdleState(MeshConfig(), "", has_stepped=True))) == attempt(4, 16) == ["requeue 7"]


def test_an_idle_job_that_may_not_be_requeued_ends(slurm, monkeypatch):
    ended = []
    said = []
    monkeypatch.setattr(idle_watch, "terminate_self", lambda: ended.append(True))
    slurm.shows(RUNNING, first='[ "$1" = requeue ] && echo "operation is disabled" >&2 && exit 1')
    watch = IdleWatch("labs", said.append)
    for now in (100, 700):
        watch.poll(now, ABSENT)
    assert ended == [True] and "operation is disabled" in said[-1]


def test_a_login_node_shows_for_whom_a_job_waits_until_that_wait_or_the_job_ends(slurm, monkeypatch, capsys):
    def status(*run_id):
        with monkeypatch.context() as login_node:
            login_node.delenv("SLURM_JOB_ID")
            return main(["status", *run_id]), "north" in capsys.readouterr().out

    watch_at(slurm, RUNNING, (100, ABSENT), (101, IdleState(LIMITED, "", has_stepped=True)))
    assert status() == (2, False)
    watch_at(slurm, RUNNING, (100, ABSENT), (700, ABSENT))
    slurm.shows("JobId=7 JobState=PENDING")
    assert [status(), status("labs"), status("other")] == [(0, True), (0, True), (2, False)]
    slurm.shows("JobId=7 JobState=CANCELLED")
    assert status() == (2, False)


def test_a_host_behind_a_relay_takes_another_port_if_hers_is_taken_on_the_new_node(slurm):
    with socket.create_server(("127.0.0.1", 0)) as other_job:
        taken = other_job.getsockname()[1]
        training = Training("labs", "north", port=taken)
        assert with_port(training, MeshConfig(), 0, "", "127.0.0.1:1").port not in (0, taken)
        assert with_port(training, MeshConfig(), 0, "127.0.0.1").port == taken
        assert with_port(training, MeshConfig(), taken, "", "127.0.0.1:1").port == taken


def test_a_job_keeps_its_nodes_as_long_as_its_queue_has_lately_kept_it(slurm, monkeypatch):
    def requeues_by(attempt, queued_hours, now):
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(attempt))
        fields = f"{RUNNING} EligibleTime=2027-01-02T10:00:00 StartTime=2027-01-02T{10 + queued_hours}:00:00"
        mesh = MeshConfig(idle_limit_s=600, max_idle_s=0)
        absent = IdleState(mesh, ABSENT.awaited, has_stepped=False)
        stepped = IdleState(mesh, "", has_stepped=True)
        return bool(watch_at(slurm, fields, (0, stepped), (100, absent), (now, absent))[0])

    # Its five hours end just after a common start, so it also waits for the labs that come then.
    assert not requeues_by(0, 5, 5 * 3600 + 599) and requeues_by(0, 5, 5 * 3600 + 600)
    assert [requeues_by(attempt, 0, 700) for attempt in range(1, 6)] == [False] * 4 + [True]


def test_a_command_that_starts_again_goes_on_counting_its_idle_time_but_the_next_attempt_does_not(slurm, monkeypatch):
    slow = f"{RUNNING} EligibleTime=2027-01-02T10:00:00 StartTime=2027-01-02T19:00:00"
    assert watch_at(slurm, slow, (100, ABSENT))[0] == []
    assert watch_at(slurm, slow, (5000, ABSENT), (5499, ABSENT))[0] == []
    assert watch_at(slurm, slow, (5499, ABSENT), (5500, ABSENT))[0] == ["requeue 7"]
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert watch_at(slurm, slow, (9000, ABSENT), (9001, ABSENT))[0] == []


def seats_end_with(slurm, monkeypatch, action, codes, fields=RUNNING):
    """Let a job's steps end with these codes. Return its own, the number of steps, and its orders to Slurm."""
    monkeypatch.setattr(retries, "PAUSE_S", 0.0)
    steps, calls = slurm.folder / "steps", slurm.folder / "calls"
    steps.write_text("")
    calls.write_text("")
    slurm.program("srun", f'echo >> {steps}; exit $(echo {codes} | cut -d" " -f$(wc -l < {steps}))')
    slurm.program("scontrol", f'[ "$1" = --oneliner ] && echo "{fields}" || echo "$@" >> {calls}')
    return main(["slurm", action]), len(steps.read_text()), calls.read_text().splitlines()


@pytest.mark.parametrize("action", ["host", "join"])
@pytest.mark.parametrize(
    ("codes", "fields", "expected"),
    [
        ("1 137 0", RUNNING, (0, 3, [])),
        ("1 1 1", RUNNING, (1, 3, ["requeue 7"])),
        ("1 1 1", CANCELLED, (1, 3, [])),
        ("2 0", RUNNING, (2, 1, [])),
        ("1 130 0", RUNNING, (0, 2, [])),
    ],
    ids=["recovers", "keeps failing", "cancelled", "a mistake", "stopped"],
)
def test_a_job_that_fails_tries_again_and_then_requeues(slurm, monkeypatch, action, codes, fields, expected):
    assert seats_end_with(slurm, monkeypatch, action, codes, fields) == expected


def test_a_job_that_fails_in_five_attempts_in_a_row_is_held_and_counts_anew(slurm, monkeypatch):
    def order(attempt):
        fields = RUNNING.replace("Restarts=0", f"Restarts={attempt}")
        return seats_end_with(slurm, monkeypatch, "join", "1 1 1", fields)[2]

    orders = [order(attempt) for attempt in (0, 1, 3, 4, 5, 6, 7, 8)]
    assert orders == [["requeue 7"]] * 6 + [["requeuehold 7"], ["requeue 7"]]


def test_the_time_limit_is_slurms_end_time_and_follows_a_change(slurm, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_END_TIME", "1000")
    limit = time_limit.TimeLimit()

    def heard(now, fields, first=":"):
        slurm.shows(fields, first)
        limit.ends_at(now)
        limit._asking.join()
        return limit.ends_at(now)

    noon, evening = (datetime(2027, 1, 2, hour).timestamp() for hour in (12, 18))
    assert heard(0, RUNNING, first="exit 1") == 1000
    assert heard(300, f"{RUNNING} EndTime=2027-01-02T12:00:00") == noon
    assert heard(599, f"{RUNNING} EndTime=2027-01-02T18:00:00") == noon
    assert heard(600, f"{RUNNING} EndTime=2027-01-02T18:00:00") == evening
    assert heard(900, f"{RUNNING} EndTime=Unknown") == math.inf


@pytest.mark.skipif(sys.platform != "linux", reason="Slurm and setsid are Linux's")
def test_inside_a_step_srun_is_no_descendant_and_is_killed_if_a_dead_node_keeps_it(tmp_path, monkeypatch):
    (tmp_path / "srun").write_text("#!/bin/sh\necho ready\nexec sleep 600\n")
    (tmp_path / "srun").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    for name, value in {"SLURM_JOB_ID": "7", "SLURMD_NODENAME": "node1", "SLURM_JOB_NUM_NODES": "1"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(job_cluster.LocalCluster, "__init__", lambda self, *_: setattr(self, "address", "127.0.0.1:1"))
    monkeypatch.setattr(job_cluster.LocalCluster, "close", lambda self: None)
    monkeypatch.setattr(job_cluster, "EXIT_TIMEOUT_S", 0.01)
    threads = set(threading.enumerate())
    nodes = job_cluster.SlurmCluster(False, 100, in_step=True)
    try:
        assert nodes._orphan.is_running() and nodes._orphan.ppid() != os.getpid()
    finally:
        nodes.close()
    for listener in set(threading.enumerate()) - threads:
        listener.join(60)
    assert nodes._has_ended.is_set()
