"""With which checkpoint and size a driver starts its run again, and when it gives up."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from checkpoint.format.errors import StoreError
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.run.cluster.machines import Machine
from orchestrator.run.elastic import restart
from orchestrator.run.elastic.restart import MAX_FRUITLESS, Restarts, fitted
from orchestrator.run.ending.errors import RestartNeededError, RunFailedError
from tests.checkpoint.support.small_checkpoint import save

LOST = RestartNeededError("No replica of stage 0 is left")


@pytest.fixture
def driver(tmp_path, monkeypatch):
    """Its launch has begun in timeline 1, with commit 10 of its store. Choosing a checkpoint is replaced."""
    config = load(None, ["run_id=x", "model.vocab_size=256", f"checkpoint.url={tmp_path}"])
    rules = replace(config.checkpoint, resume=str(tmp_path), resume_commit=10, resume_timeline=0, first_timeline=1)
    events = []
    phases = []
    telemetry = SimpleNamespace(newest=None, newest_status=None, report=events.append)
    monkeypatch.setattr(restart, "resolve_checkpoint", lambda config, *_: config)
    for commit in (10, 20):
        save(Store.open(str(tmp_path)), CheckpointId(0, commit))
    with contextlib.ExitStack() as claims:
        restarts = Restarts(rules, telemetry, phases.append, claims)

        def restart_at(commit, cause=LOST, rollbacks=0):
            telemetry.newest = SimpleNamespace(commit=commit, era=rollbacks)
            return restarts.next(replace(config, checkpoint=rules), cause).checkpoint

        yield SimpleNamespace(restart_at=restart_at, events=events, phases=phases, store=Store.open(str(tmp_path)))


def test_a_run_that_has_gone_back_does_not_return_to_what_it_has_given_up(driver):
    rules = driver.restart_at(14, rollbacks=2)
    assert (rules.resumed, rules.first_timeline, rules.is_restart) == (CheckpointId(0, 10), 4, True)
    assert driver.events[0].steps_lost == 4


def test_with_a_checkpoint_of_its_own_it_takes_the_newest(driver):
    save(driver.store, CheckpointId(1, 12))
    rules = driver.restart_at(14)
    assert (rules.resume, rules.resume_commit, rules.first_timeline) == (rules.url, None, 2)


def test_an_error_that_comes_back_ends_the_run(driver):
    error = RestartNeededError("out of memory", is_error=True)
    driver.restart_at(14, error)
    with pytest.raises(RunFailedError, match=r"^out of memory$"):
        driver.restart_at(14, error)


def test_restarts_without_progress_have_a_limit(driver):
    for commit in [14] * (1 + MAX_FRUITLESS) + [15] * (1 + MAX_FRUITLESS):
        driver.restart_at(commit)
    with pytest.raises(RunFailedError, match="have not got beyond step 15"):
        driver.restart_at(15)


def test_a_restart_waits_for_a_store_that_is_away(driver, monkeypatch):
    def catalog(store):
        if not driver.phases:
            raise StoreError("the bucket does not answer")
        return []

    monkeypatch.setattr(restart, "catalog", catalog)
    monkeypatch.setattr(restart, "STORE_RETRY_S", 0.0)
    assert driver.restart_at(14).is_restart
    assert driver.phases == ["waiting for the checkpoints' store: the bucket does not answer"]


@pytest.mark.parametrize(("gpus", "replicas"), [(6, 2), (4, 1), (2, None)])
def test_a_restart_counts_the_room_of_each_stage_with_its_own_gpus(gpus, replicas):
    settings = ["layout.stages=2", "layout.max_model_share=1.0", "model.vocab_size=256", "ray.gpus_per_shard=1"]
    config = load(None, [*settings, "local.overrides=[{who: stage-1, tensor_parallel: 2}]"])
    start = fitted(config, [Machine("node", 8, gpus, 8, gpus, "id")], most=2, wanted=2)
    assert (start and start.layout.replicas) == replicas
