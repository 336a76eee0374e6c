"""wandb gets every step and the tokens so far, however a start ends, and its variables count."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from actors.steps.consensus.commit_record import StepProfile
from orchestrator.config.loading import load
from orchestrator.environment.output.files import Journal
from orchestrator.telemetry.sinks import wandb_sink
from orchestrator.telemetry.sinks.base import OutputDelayedError
from orchestrator.telemetry.sinks.figures import values
from orchestrator.telemetry.sinks.wandb_files import logged_rows
from tests.offline_wandb import offline_rows
from tests.orchestrator.telemetry import runs

RECORDS = list(runs.commits(400, []))
TOKENS = RECORDS[0].tokens


@pytest.fixture(autouse=True)
def own_service(monkeypatch):
    """The programs of these tests must not use the process of wandb that an earlier test has started."""
    monkeypatch.delenv("WANDB_SERVICE", raising=False)


@pytest.fixture
def wandb(monkeypatch):
    module = mock.Mock()
    monkeypatch.setitem(sys.modules, "wandb", module)
    return module


def write(folder, records, *, resume):
    journal = Journal(folder, resume=resume)
    for record in records:
        journal.append(record.to_dict() | {"time": time.time()})
    journal.close()


def start(folder, records, *, attaches=False, outcome="stopped", unheard=(), **checkpoint):
    """One start, whose command hears of `records`. Only the journal gets the `unheard` ones, which follow them."""
    sink = wandb_sink.WandbSink("offline", "tessera", folder.name, folder, {"checkpoint": {"url": "ck"} | checkpoint})
    write(folder, [*records, *unheard], resume=attaches)
    for record in records:
        sink.commit(record)
    sink.close(outcome)
    sink._thread.join()
    return sink


def logged(wandb, name):
    return [call.args[0][name] for call in wandb.init.return_value.log.mock_calls]


def test_an_attached_command_adds_the_steps_that_were_trained_without_it(wandb, tmp_path):
    start(tmp_path / "a", RECORDS[:3], outcome="")
    write(tmp_path / "a", RECORDS[3:7], resume=True)
    start(tmp_path / "a", RECORDS[7:9], attaches=True, unheard=RECORDS[9:11])
    assert logged(wandb, "step") == list(range(11))
    assert logged(wandb, "tokens_so_far") == [TOKENS * steps for steps in range(1, 12)]


@pytest.mark.parametrize(("folder", "checkpoint"), [("a", {}), ("b", {}), ("b", {"url": "branch", "resume": "ck"})])
def test_the_tokens_so_far_go_on_after_a_resume_with_larger_steps(wandb, tmp_path, folder, checkpoint):
    start(tmp_path / "a", RECORDS[:6])
    wandb.reset_mock()
    start(tmp_path / folder, [replace(record, tokens=3 * TOKENS) for record in RECORDS[4:6]], **checkpoint)
    assert logged(wandb, "tokens_so_far") == [7 * TOKENS, 10 * TOKENS]


def test_a_rollback_takes_back_its_tokens(wandb, tmp_path):
    start(tmp_path / "a", [*RECORDS[:4], *RECORDS[2:6]])
    assert logged(wandb, "tokens_so_far") == [TOKENS * steps for steps in (1, 2, 3, 4, 3, 4, 5, 6)]


def test_a_new_training_gets_no_steps_of_the_last_one(wandb, tmp_path):
    write(tmp_path / "a", RECORDS[:9], resume=False)
    start(tmp_path / "a", RECORDS[:2])
    assert logged(wandb, "step") == [0, 1]


def test_a_start_without_a_step_keeps_the_curves(wandb, tmp_path):
    for records in (RECORDS[:2], [], RECORDS[2:4]):
        start(tmp_path / "a", records)
    assert len({call.kwargs["id"] for call in wandb.init.call_args_list}) == 1
    assert logged(wandb, "step") == [0, 1, 2, 3]


@pytest.mark.parametrize(("outcome", "code"), [("finished", 0), ("stopped", 0), ("failed", 1)])
def test_only_a_failure_has_exit_code_1(wandb, tmp_path, outcome, code):
    start(tmp_path / "a", RECORDS[:1], outcome=outcome)
    wandb.init.return_value.finish.assert_called_once_with(exit_code=code)


def test_the_variables_of_wandb_count_unless_a_setting_is_given(monkeypatch):
    monkeypatch.setenv("WANDB_PROJECT", "my-lab")
    monkeypatch.setenv("WANDB_MODE", "disabled")
    telemetry = load().telemetry
    assert (telemetry.wandb_project, telemetry.wandb) == ("my-lab", "disabled")
    telemetry = load(None, ["telemetry.wandb_project=tessera", "telemetry.wandb=offline"]).telemetry
    assert (telemetry.wandb_project, telemetry.wandb) == ("tessera", "offline")


def run_program(folder, text):
    program = f"import os, psutil\nfrom pathlib import Path\nfrom {__name__} import *\nfolder = Path({str(folder)!r})\n"
    return subprocess.run([sys.executable, "-c", program + text], capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_the_real_wandb_reads_its_variables(tmp_path, monkeypatch):
    names = ("NAME", "ENTITY", "RUN_GROUP", "TAGS", "NOTES", "JOB_TYPE", "RUN_ID")
    for name in names:
        monkeypatch.setenv(f"WANDB_{name}", f"my-{name}")
    monkeypatch.setenv("WANDB_DIR", str(tmp_path / "scratch"))
    done = run_program(tmp_path / "a", "print(start(folder, RECORDS[:2]).sync_pattern())")
    assert done.stderr == ""
    (file,) = tmp_path.rglob("*.wandb")
    assert [name for name in names if f"my-{name}".encode() not in file.read_bytes()] == []
    listed = subprocess.check_output(f"ls -d {done.stdout}", shell=True, text=True)
    assert listed.strip() == str(file.parent)
    assert file.is_relative_to(tmp_path / "scratch")


REPLACED_FOLDER = """
import threading
unpacked = folder.parent / "unpacked"
unpacked.mkdir()
os.chdir(unpacked)
os.environ["PWD"] = str(unpacked)
is_replaced = threading.Event()
work = wandb_sink.WandbSink._work
wandb_sink.WandbSink._work = lambda sink: is_replaced.wait() and work(sink)
sink = wandb_sink.WandbSink("offline", "tessera", "a", folder, {})
unpacked.rmdir()
unpacked.mkdir()
for record in RECORDS[:3]:
    sink.commit(record)
is_replaced.set()
sink.close("finished")
"""


@pytest.mark.slow
def test_a_wandb_that_starts_after_ray_has_unpacked_the_jobs_folder_again_gets_all_steps(tmp_path):
    assert run_program(tmp_path / "a", REPLACED_FOLDER).stderr == ""
    assert [row["step"] for row in offline_rows(tmp_path / "a")] == [0, 1, 2]


@pytest.mark.slow
def test_the_line_for_an_upload_names_no_earlier_training_and_no_empty_run(tmp_path):
    starts = "for steps in (2, 0, 3): print(start(folder, RECORDS[:steps]).sync_pattern())"
    first, empty, last = run_program(tmp_path / "a", starts).stdout.splitlines()
    assert empty == "" and first != last
    (file,) = Path(last).glob("*.wandb")
    assert [row["step"] for row in logged_rows(file)] == [0, 1, 2]


def test_an_offline_wandb_that_fails_at_first_says_so_and_then_gets_all_steps(wandb, tmp_path):
    wandb.init.side_effect = TimeoutError("the machine is busy")
    sink = wandb_sink.WandbSink("offline", "tessera", "a", tmp_path / "a", {})
    for record in RECORDS[:3]:
        sink.commit(record)
    with pytest.raises(OutputDelayedError, match="the machine is busy"):
        while sink._thread.is_alive():
            sink.status(runs.status([], 3, 20))
    wandb.init.side_effect = None
    sink.close("finished")
    assert logged(wandb, "step") == [0, 1, 2]


def test_a_step_has_the_mfu_of_all_devices_the_largest_memory_and_the_number_of_participants():
    profiles = {
        "fast": StepProfile(seconds=2.0, flops=120.0, peak_flops=300.0, peak_memory=7),
        "slow": StepProfile(seconds=1.0, flops=40.0, peak_flops=100.0, peak_memory=9),
    }
    figures = values(replace(RECORDS[0], profiles=profiles, stages={"fast": 0, "slow": 1, "third": 1}))
    assert (figures["mfu"], figures["peak_memory_bytes"], figures["participants"]) == (0.25, 9, 3)


SIGNALLED = """
sink = wandb_sink.WandbSink("offline", "tessera", "a", folder, {{"checkpoint": {{"url": "ck"}}}})
write(folder, RECORDS[:300], resume=False)
for record in RECORDS[:290]:
    sink.commit(record)
while not sink._queue.empty():
    os.sched_yield()
for service in psutil.Process().children():
    service.send_signal({number})
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_to_the_process_of_wandb_loses_no_step(tmp_path, number):
    end = "for record in RECORDS[290:300]: sink.commit(record)\nsink.close('stopped')\nsink._thread.join()"
    done = run_program(tmp_path / "a", SIGNALLED.format(number=int(number)) + end)
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    assert sorted(row["step"] for row in offline_rows(tmp_path)) == list(range(300))


@pytest.mark.slow
def test_a_process_of_wandb_that_ends_after_the_last_step_leaves_no_traceback(tmp_path):
    end = "for service in psutil.Process().children(): service.kill(); service.wait()"
    done = run_program(tmp_path / "a", f"start(folder, RECORDS[:3])\n{end}")
    assert (done.returncode, done.stderr) == (0, "")
    assert [row["step"] for row in offline_rows(tmp_path)] == [0, 1, 2]


@pytest.mark.slow
def test_the_next_start_adds_what_a_kill_of_everything_has_lost(tmp_path):
    run_program(tmp_path / "a", SIGNALLED.format(number=int(signal.SIGKILL)) + "os._exit(9)")
    assert len(offline_rows(tmp_path)) < 300
    assert run_program(tmp_path / "b", "start(folder, RECORDS[300:])").stderr == ""
    rows = sorted((row["step"], row["loss"], row["tokens_so_far"]) for row in offline_rows(tmp_path))
    assert rows == [(record.step, record.loss, record.commit * TOKENS) for record in RECORDS]
