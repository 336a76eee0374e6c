"""No run overwrites the model of another, and the same command continues a stopped one."""

from __future__ import annotations

import dataclasses
import json
import os
import socket
import subprocess
from pathlib import Path

import pytest

from checkpoint.format.names import CheckpointId
from checkpoint.storage.run_claims import read_claims, write_claim
from checkpoint.storage.store import Store
from orchestrator.config.loading import as_yaml, load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.run.checkpoints import store_claim
from orchestrator.run.checkpoints.store_choice import with_store
from orchestrator.run.elastic.smaller_layouts import with_stages
from orchestrator.run.local.active_runs import ActiveRun
from orchestrator.run.local.ray_job import DESCRIPTION
from tests.checkpoint.support.small_checkpoint import save
from tests.hub import loadable


def start(folder: Path, *settings: str, has_own_cluster: bool = False) -> RunConfig:
    given = [f"telemetry.output={folder}", "train.steps=20", "model.vocab_size=256", "run_id=new", *settings]
    config = load(str(RUN_CONFIGS / "quickstart.yaml"), given)
    return with_store(config, print, is_named="run_id=twin" in settings, has_own_cluster=has_own_cluster)


def train(config: RunConfig, commit: int) -> None:
    save(Store.open(config.checkpoint.url), CheckpointId(0, commit), config=as_yaml(config, for_sharing=True))


@pytest.mark.parametrize("path", sorted(RUN_CONFIGS.glob("*.yaml")), ids=lambda path: path.name)
def test_shipped_configs_keep_their_model(path: Path, tmp_path: Path) -> None:
    config = with_store(load(loadable(path), [f"telemetry.output={tmp_path}"]), print)
    assert Path(config.checkpoint.url).parent == tmp_path / "models"


def test_the_same_command_continues_a_stopped_training_and_begins_another_after_its_end(tmp_path: Path) -> None:
    first = start(tmp_path)
    url = first.checkpoint.url
    train(first, 7)
    beside = ["telemetry.progress=lines", "consensus.check_share=0.02", "serve.while_training=true"]
    again = start(tmp_path, "run_id=again", *beside).checkpoint
    assert (again.url, again.resume) == (url, url)
    for other in ("optimizer.lr=0.1", "emulate.up_mbps=1", "faults=[kill leader at step 5]"):
        chosen = start(tmp_path, other).checkpoint
        assert not chosen.url.startswith(url) and not chosen.resume
    train(first, 20)
    second = start(tmp_path)
    assert (second.checkpoint.url, second.checkpoint.resume) == (f"{url}-2", "")
    train(second, 3)
    assert start(tmp_path).checkpoint.resume == f"{url}-2"


def test_a_training_that_is_under_way_keeps_its_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = start(tmp_path, "run_id=first")
    monkeypatch.setattr(store_claim, "is_under_way", lambda run: run == "first")
    with store_claim.claimed_store(first, print):
        train(first, 7)
        with pytest.raises(ConfigError, match=r"training exists already in .*: run first is under way"):
            start(tmp_path)
        second = start(tmp_path, "run_id=twin").checkpoint
    assert (second.url, second.resume) == (f"{first.checkpoint.url}-2", "")


def killed_at_step_7(folder, **claim):
    """Leave a training with the claim that its driver could not delete. Return its folder."""
    first = start(folder, "run_id=first")
    store = Store.open(first.checkpoint.url)
    with store_claim.claimed_store(first, print):
        train(first, 7)
        left = dataclasses.replace(read_claims(store)["first"], **claim)
    write_claim(store, left)
    return first.checkpoint.url


def test_a_training_is_continued_at_once_if_its_driver_is_a_zombie(tmp_path, monkeypatch):
    monkeypatch.setattr(store_claim, "has_run_out", lambda *arguments: pytest.fail("it waits for the lease"))
    with subprocess.Popen(["true"]) as driver:
        os.waitid(os.P_PID, driver.pid, os.WEXITED | os.WNOWAIT)
        url = killed_at_step_7(tmp_path, process=driver.pid)
        assert start(tmp_path).checkpoint.resume == url


def test_a_training_is_continued_if_another_program_has_the_process_id_of_its_driver(tmp_path):
    url = killed_at_step_7(tmp_path, process=os.getppid(), started=1)
    os.utime(Path(url) / "runs" / "first.json", (1, 1))
    assert start(tmp_path).checkpoint.resume == url


@pytest.mark.parametrize("is_renewed", [True, False])
def test_participants_on_other_nodes_keep_the_training_of_a_dead_driver(tmp_path, monkeypatch, is_renewed):
    """The new command differs in a setting of its nodes, so it does not attach to them."""
    url = killed_at_step_7(tmp_path, process=0)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(store_claim, "has_run_out", lambda *arguments: not is_renewed)
    with socket.create_server(("127.0.0.1", 0)) as head:
        ActiveRun("first", f"127.0.0.1:{head.getsockname()[1]}", "", 0).write()
        if is_renewed:
            with pytest.raises(ConfigError, match="training exists already"):
                start(tmp_path)
        else:
            assert start(tmp_path).checkpoint.resume == url
    assert start(tmp_path).checkpoint.resume == url, "their cluster has ended"


@pytest.mark.parametrize(("settings", "has_own_cluster"), [([], True), (["ray.address=slurm"], False)])
def test_simulations_and_slurm_jobs_with_the_same_settings_train_side_by_side(
    tmp_path, monkeypatch, settings, has_own_cluster
):
    first = start(tmp_path, *settings, "run_id=first", has_own_cluster=has_own_cluster)
    monkeypatch.setattr(store_claim, "is_under_way", lambda run: run == "first")
    with store_claim.claimed_store(first, print):
        train(first, 7)
        second = start(tmp_path, *settings, has_own_cluster=has_own_cluster)
        assert (second.checkpoint.url, second.checkpoint.resume) == (f"{first.checkpoint.url}-2", "")
        train(second, 3)
        again = start(tmp_path, *settings, has_own_cluster=has_own_cluster)
        assert again.checkpoint.resume == second.checkpoint.url


def test_a_run_that_lives_on_another_machine_is_not_begun_again_under_its_name(tmp_path, monkeypatch):
    first = start(tmp_path, "run_id=twin")
    with store_claim.claimed_store(first, print):
        monkeypatch.setattr(store_claim, "process_table", lambda: "elsewhere")
        monkeypatch.setattr(store_claim, "has_run_out", lambda *arguments: False)
        with pytest.raises(ConfigError, match="training exists already"):
            start(tmp_path, "run_id=twin")


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_job_that_is_submitted_twice_trains_once(tmp_path, monkeypatch, has_checkpoint):
    first = start(tmp_path, "run_id=raysubmit_1")
    url = first.checkpoint.url
    monkeypatch.setenv(DESCRIPTION, json.dumps({"metadata": {"job_submission_id": "raysubmit_2"}}))
    monkeypatch.setattr(store_claim, "is_under_way", lambda run: run == "raysubmit_1")
    with store_claim.claimed_store(first, print):
        if has_checkpoint:
            train(first, 7)
        with pytest.raises(ConfigError, match=r"training exists already in .*: run raysubmit_1 is under way"):
            start(tmp_path, "run_id=raysubmit_2")
        assert start(tmp_path, "run_id=twin").checkpoint.url == f"{url}-2"
        assert not start(tmp_path, "run_id=raysubmit_2", "train.seed=5").checkpoint.url.startswith(url)
    after_its_end = start(tmp_path, "run_id=raysubmit_2").checkpoint
    assert (after_its_end.url, after_its_end.resume) == (url, url if has_checkpoint else "")


def test_a_folder_that_the_user_names_is_continued_only_with_the_same_settings(tmp_path: Path) -> None:
    named = f"checkpoint.url={tmp_path / 'kept'}"
    train(start(tmp_path, named), 7)
    assert start(tmp_path, named).checkpoint.resume == str(tmp_path / "kept")
    assert start(tmp_path, named, "optimizer.lr=0.1").checkpoint.resume == ""


def test_the_same_command_continues_a_training_that_had_fewer_stages_in_its_own_layout(tmp_path: Path) -> None:
    settings = ("layout.stages=4", "layout.max_model_share=1.0")
    first = start(tmp_path, *settings)
    train(with_stages(first, 2), 7)
    again = start(tmp_path, *settings)
    assert again.checkpoint.resume == again.checkpoint.url == first.checkpoint.url
    assert again.layout == first.layout
