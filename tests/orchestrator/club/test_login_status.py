"""`tessera status` and `tessera stop` on a login node, from which no participant can be reached."""

from __future__ import annotations

import json
import math
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from actors.club.decision_archive import RECORDS
from actors.club.traits import MEMBERS_RETURN
from actors.interface.status import AwaitedStatus, RunPhase
from checkpoint import mailbox
from orchestrator.club import job_end
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.progress_note import ProgressNotes
from orchestrator.club.folder.stored_state import mark_finished
from orchestrator.club.operate import host_stop
from orchestrator.club.operate.stored_status import stored_status
from orchestrator.config.run_config import RunConfig
from orchestrator.ledger.ledger_file import Ledger
from orchestrator.run.local.join_lock import LOCK, PLACE
from orchestrator.run.local.shared_home import Place
from tests.orchestrator.club.login_nodes import advised
from tests.orchestrator.telemetry.runs import status as mesh_status
from tests.releases.labs import LOSSES, RELAY, site_folder

pytestmark = pytest.mark.slow


class Job:
    """Stands for the driver of east's job, which feeds the note."""

    def __init__(self, home):
        self.now = 0.0
        self.said = []
        self.report = home / "elsewhere" / "labs"
        self.report.mkdir(parents=True)
        (self.report / "report.html").touch()
        config = RunConfig()
        mesh = replace(config.mesh, invitation_dir=str(site_folder(home)), relays=[RELAY])
        self.notes = ProgressNotes(replace(config, mesh=mesh), self.report, self.said.append, lambda: self.now)

    def sees(self, step, loss, awaited=None, relays=(RELAY,), after_s=10.0):
        self.now += after_s
        self.notes.commit(SimpleNamespace(commit=step, loss=loss))
        figures = {"awaited": awaited, "relays": relays}
        self.notes.status(
            replace(
                mesh_status([], step, 60),
                phase=RunPhase.TRAINING,
                traits=(MEMBERS_RETURN,),
                shows_details=False,
                paused="",
                **figures,
            )
        )


def test_a_login_node_shows_step_loss_report_and_who_is_awaited_while_a_job_runs_and_afterwards(trained):
    with trained.job("east") as note:
        note("north, who hosts labs, is not at the relay now")
        assert "north, who hosts labs" in trained.run("east", "status")
        note("")
        job = Job(trained.homes["east"])
        job.sees(21, 3.25)
        printed = trained.run("east", "status")
        assert "step 21 of 60, loss 3.2500" in printed and "job 7 on node3" in printed and "waiting" not in printed
        assert printed.endswith(f"Report: {job.report / 'report.html'}")
        job.sees(22, math.inf, AwaitedStatus({2: ("south",)}, ()))
        assert "The run is waiting for south (stage 2)" in trained.run("east", "status labs")
        job.sees(23, 3.0, AwaitedStatus({2: ("south",)}, ()), after_s=0.1)
        job.notes.close("left")

    printed = trained.run("east", "status")
    assert "step 23 of 60, loss 3.0000" in printed and "last job was waiting for south" in printed
    assert "needs east for stage 0" in printed and advised(printed, "sbatch").endswith("slurm.sbatch join")
    shown = json.loads(trained.run("east", "status --json"))
    assert (shown["step"], shown["loss"], shown["report"]) == (23, 3.0, str(job.report / "report.html"))
    trained.run("east", "status other", code=2)


def test_a_lab_whose_last_job_had_the_last_release_has_a_status_too(trained):
    printed = trained.run("north", "status")
    assert f"step 14 of 40, loss {LOSSES[13]:.4f}" in printed and advised(printed, "sbatch").endswith("host")
    assert printed.endswith(str(trained.homes["north"] / "outputs" / "labs"))
    club = ClubFolder.find("labs")
    mark_finished(club.folder, club.notice)
    printed = trained.run("north", "status --watch")
    assert "has finished" in printed and "sbatch" not in printed


def test_a_lab_that_has_not_trained_yet_has_a_status(approved):
    assert "step 0 of 40," in approved.run("south", "status")


def test_a_job_that_cannot_reach_the_relay_names_it_once(trained):
    awaited = AwaitedStatus({1: ("north",)}, ())
    with trained.job("east"):
        job = Job(trained.homes["east"])
        for _ in range(5):
            job.sees(14, 3.0, awaited)
        assert not job.said
        for _ in range(5):
            job.sees(14, 3.0, awaited, relays=())
        (line,) = job.said
        assert f"cannot reach the relay at {RELAY}" in line and "with --address" in line
        assert line in trained.run("east", "status")


def test_a_stop_is_sent_from_the_login_node_into_the_job_where_it_does_not_await_its_own_end(trained, monkeypatch):
    asked = []
    monkeypatch.setattr(host_stop, "_started_run", lambda *_: None)
    monkeypatch.setattr(host_stop, "_ask_to_stop", lambda training, save: asked.append(save))
    with trained.job("north"):
        line = advised(trained.run("north", "stop labs", code=2), "srun --jobid=7 --overlap")
        monkeypatch.setenv("SLURM_JOB_ID", "7")
        assert "writes a checkpoint" in trained.run("north", line[line.index("tessera") :])
    assert asked == [True]


def test_a_command_that_replaces_its_process_for_a_switch_still_counts_as_running(trained):
    folder = site_folder(trained.at("east"))
    waits = [sys.executable, "-c", "import sys; print(flush=True); sys.stdin.read()", "join"]
    with subprocess.Popen(waits, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as command:
        command.stdout.readline()
        (folder / LOCK).write_text(f"{command.pid} ")
        Place.here().write(folder / PLACE)
        assert stored_status("labs").place == "this machine" and not stored_status("labs").advice
    assert "None of its jobs runs now" in trained.run("east", "status")


def test_a_lab_without_a_job_hears_from_the_relay_that_the_training_has_ended(trained, monkeypatch):
    club = ClubFolder.at(site_folder(trained.at("east")))
    monkeypatch.setattr(job_end, "exchange_at_relays", lambda *_: True)
    monkeypatch.setattr(job_end, "is_end_in_mail", lambda folder, *_: folder == club.folder)
    printed = trained.run("east", "status")
    assert "has finished" in printed and "submit" not in printed


def test_the_records_of_all_runs_come_from_one_listing_of_the_store(trained):
    club = ClubFolder.at(site_folder(trained.at("east")))
    folders = club.records()
    with mock.patch.object(mailbox, "listed", wraps=mailbox.listed) as listed:
        assert club.records() == folders
    assert [call.args[1] for call in listed.mock_calls].count(RECORDS) == 1
    assert all(Ledger(folder).gapless_slots > 14 for folder in folders.values()) and folders
