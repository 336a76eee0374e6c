"""What a Slurm job does when it ends. Slurm's commands are scripts that answer as the real ones do."""

from __future__ import annotations

import os
import signal

import pytest

from orchestrator.cli.main import main
from orchestrator.joining import slurm_seats
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.run.ending.own_process import WARNED
from orchestrator.run.slurm.job import address_among_nodes
from orchestrator.run.slurm.requeue import requeue_if_due
from tessera import runs

RUNNING = "JobId=7 JobState=RUNNING Reason=None Restarts=0 PreemptTime=None"


class Slurm:
    def __init__(self, folder):
        self.folder = folder

    def program(self, name, script):
        (self.folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.folder / name).chmod(0o755)

    def shows(self, fields):
        self.program("scontrol", f'[ "$1" = requeue ] && touch {self.folder}/requeued || echo "{fields}"')

    @property
    def has_requeued(self):
        return (self.folder / "requeued").exists()


@pytest.fixture
def slurm(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.delenv("SLURM_RESTART_COUNT", raising=False)
    INTERRUPTED.clear()
    WARNED.clear()
    yield Slurm(tmp_path)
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
    ],
    ids=["warned", "no progress", "time is up", "preempted", "requeued", "cancelled after a warning", "comment"],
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
    assert configs[0].checkpoint.keep_model and configs[0].ray.address == "slurm" and not slurm.has_requeued


def test_a_job_that_is_preempted_before_it_trains_is_requeued(slurm, monkeypatch):
    monkeypatch.setattr(runs, "run", lambda *_: signal.raise_signal(signal.SIGUSR1))
    slurm.shows("JobState=RUNNING PreemptTime=2027-01-02T10:00:00")
    assert main(["slurm", "train"]) == 130 and slurm.has_requeued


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
    assert main(["slurm", "train"]) == 2 and "sbatch" in capsys.readouterr().err
