"""The command around the trials of a device. `tests/sharding/gpu/test_platforms.py` runs them on pretended GPUs."""

from __future__ import annotations

import contextlib
import io
import json
import multiprocessing
import platform

import pytest

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.doctor import device_proof
from orchestrator.run.doctor.checkup import check_before_joining
from orchestrator.run.doctor.trial_result import TrialResult
from sharding.local_config import LocalConfig


@pytest.mark.slow
def test_the_command_compares_in_two_processes_and_writes_one_file(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(device_proof, "FULL", ("no such trial", "serving"))
    assert main(["doctor", "--device", "--json", "local.device=cpu"]) == 1
    (file,) = tmp_path.iterdir()
    report = json.loads(file.read_text())
    assert report == json.loads(capfd.readouterr().out)
    assert [one["verdict"] for one in report["trials"]] == ["failed", "ok"] and not report["passed"]


def test_trials_that_hang_are_ended(monkeypatch):
    monkeypatch.setattr(device_proof, "TIMEOUT_S", 0)
    before = set(multiprocessing.active_children())
    (result,) = device_proof.results_of(LocalConfig(device="cpu"), device_proof.SHORT)
    assert "no result after" in result.error and set(multiprocessing.active_children()) <= before


def test_an_error_is_recorded_without_personal_details(monkeypatch):
    monkeypatch.setenv("USER", "ada")
    monkeypatch.setattr(platform, "node", lambda: "attic")
    result = TrialResult("serving")
    result.fail("ada@attic has no adapter in '/Users/Ada L/x' or /home/lovelace/y\nmore")
    assert result.error == "NAME@NAME has no adapter in PATH or PATH"


@pytest.mark.parametrize(("has_cards", "device"), [(False, "auto"), (True, "cpu")])
def test_a_guest_on_the_cpu_runs_no_trial(has_cards, device, monkeypatch):
    monkeypatch.setattr(device_proof, "may_have_cards", lambda: has_cards)
    monkeypatch.setattr(device_proof, "results_of_each", lambda *_: pytest.fail("it starts processes"))
    check_before_joining(load(None, [f"local.device={device}"]), PlainConsole(file=io.StringIO()))


def test_a_wrong_second_card_does_not_join_and_a_full_one_is_a_warning(monkeypatch):
    results, said = [TrialResult("serving", error="out of memory"), TrialResult("two stages")], io.StringIO()
    results[1].compare("gradient", float("nan"), 0.1)
    monkeypatch.setattr(device_proof, "may_have_cards", lambda: True)
    monkeypatch.setattr(device_proof, "results_of_each", lambda local, names, cards: [[one] for one in results[:cards]])
    check_before_joining(load(), PlainConsole(file=said))
    assert "could not be checked: out of memory" in said.getvalue()
    with pytest.raises(ConfigError, match=r"computes wrongly.*gradient.*local\.device=cpu"):
        check_before_joining(load(None, ["local.data_parallel=2"]), PlainConsole(file=said))


@pytest.mark.slow
def test_a_card_that_torch_cannot_use_is_refused_with_the_line_that_mends_it(monkeypatch):
    """The trial's processes are real, and are shown no card."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr(device_proof, "may_have_cards", lambda: True)
    monkeypatch.setattr(device_proof, "has_nvidia_gpu", lambda: True)
    monkeypatch.setattr(device_proof, "SHORT", ("serving",))
    with pytest.raises(ConfigError, match=r"does not take part, because torch .* cannot use .*local\.device=cpu"):
        check_before_joining(load(), PlainConsole(file=io.StringIO()))


def test_all_gpus_are_under_trial_before_the_first_result_is_awaited(monkeypatch):
    running = []

    @contextlib.contextmanager
    def trials(local, names, card):
        running.append(card)
        yield (list(running) for _ in names)
        running.remove(card)

    monkeypatch.setattr(device_proof, "_running_trials", trials)
    assert device_proof.results_of_each(LocalConfig(), ["serving"], 3) == [[[0, 1, 2]]] * 3 and not running
