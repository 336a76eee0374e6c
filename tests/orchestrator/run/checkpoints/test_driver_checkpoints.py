"""What the driver does if a checkpoint is damaged, diverged or missing."""

from __future__ import annotations

import dataclasses
import io
import json
import types
from pathlib import Path
from typing import Any

import pytest

from checkpoint.format.names import CheckpointId
from checkpoint.storage.run_claims import read_claims
from checkpoint.storage.store import Store
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run import driver
from orchestrator.run.ending.errors import RunFailedError
from tests.checkpoint.support.small_checkpoint import save
from tests.orchestrator.run.test_driver import Scene, raises
from tests.orchestrator.telemetry.runs import commits

DAMAGED = "no replica of stage 1 can use the checkpoint of commit 20: a file is damaged"


@pytest.fixture
def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scene:
    return Scene(tmp_path, monkeypatch)


def test_a_damaged_checkpoint_leads_to_the_one_before(scene: Scene, tmp_path: Path) -> None:
    store = Store.open(str(tmp_path / "store"))
    for commit in (10, 20):
        save(store, CheckpointId(0, commit))
    scene.results = [raises(RunFailedError(DAMAGED, (0, 20))), lambda: "finished"]
    code, _ = scene.run(f"checkpoint.resume={tmp_path / 'store'}")
    assert code == 0
    assert [config.checkpoint.resume_commit for config in scene.launched] == [20, 10]
    events = json.loads((tmp_path / "x" / "report.json").read_text())["events"]
    skipped = [event["data"]["checkpoint"] for event in events if "reason" in event["data"]]
    assert skipped == [CheckpointId(0, 20).folder]


def test_a_checkpoint_that_the_user_chose_is_not_replaced(scene: Scene, tmp_path: Path) -> None:
    store = Store.open(str(tmp_path / "store"))
    for commit in (10, 20):
        save(store, CheckpointId(0, commit))
    scene.results = [raises(RunFailedError(DAMAGED, (0, 20)))]
    chosen = ["checkpoint.resume_timeline=0", "checkpoint.resume_commit=20"]
    code, totals = scene.run(f"checkpoint.resume={tmp_path / 'store'}", *chosen)
    assert (code, totals["failure"]) == (1, DAMAGED)


def test_if_no_checkpoint_is_left_the_run_fails_with_the_reason_of_the_last_one(scene: Scene, tmp_path: Path) -> None:
    save(Store.open(str(tmp_path / "store")), CheckpointId(0, 20))
    scene.results = [raises(RunFailedError(DAMAGED, (0, 20)))]
    code, totals = scene.run(f"checkpoint.resume={tmp_path / 'store'}")
    assert (code, totals["failure"]) == (1, DAMAGED)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("chosen", "resumed"),
    [([], [20, 10]), (["checkpoint.resume_commit=20"], [20])],
    ids=["newest", "chosen by the user"],
)
def test_a_first_loss_far_above_that_of_the_checkpoint_leads_to_the_one_before(
    scene: Scene, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, chosen: list[str], resumed: list[int]
) -> None:
    """The update before the newest checkpoint has spoilt its parameters. A checkpoint that the user names is taken."""
    store = Store.open(str(tmp_path / "store"))
    for commit in (10, 20):
        save(store, CheckpointId(0, commit), loss=2.0)
    losses = {10: 2.2, 20: 50.0}

    def monitor(started: object, first_commit: int, check_commit: Any, **options: object) -> object:
        def wait_for_end() -> str:
            check_commit(dataclasses.replace(next(commits(1, [])), step=first_commit, loss=losses[first_commit]))
            check_commit(dataclasses.replace(next(commits(1, [])), step=first_commit + 1, loss=99.0))
            save(Store.open(scene.launched[-1].checkpoint.url), CheckpointId(1, 100), run="x")
            return "finished"

        return types.SimpleNamespace(wait_for_end=wait_for_end)

    monkeypatch.setattr(driver, "RunMonitor", monitor)
    code, _ = scene.run(f"checkpoint.resume={tmp_path / 'store'}", *chosen)
    assert code == 0
    assert [config.checkpoint.resume_commit for config in scene.launched] == resumed


@pytest.mark.slow
def test_a_run_claims_its_store_and_fails_if_the_final_checkpoint_is_not_there(scene: Scene, tmp_path: Path) -> None:
    store = Store.open(str(tmp_path / "store"))

    def train(commit: int) -> str:
        assert set(read_claims(store)) == {"x"}
        save(store, CheckpointId(0, commit), run="x")
        return "finished"

    screen = io.StringIO()
    scene.console = PlainConsole(file=screen, width=300)
    scene.results = [lambda: train(10), lambda: train(20)]
    settings = ["train.steps=20", f"checkpoint.url={tmp_path / 'store'}", f"checkpoint.resume={tmp_path / 'store'}"]
    assert scene.run(*settings)[0] == 1
    assert "it was not completed. The last one there is of commit 10." in screen.getvalue()
    assert scene.run(*settings)[0] == 0, "the same command continues the training"
    assert [config.checkpoint.resume_commit for config in scene.launched] == [None, 10]
    assert "t0000-c0000000020 (step 20, " in screen.getvalue()
    assert not read_claims(store)


def test_a_failure_without_a_damaged_checkpoint_is_final(scene: Scene, tmp_path: Path) -> None:
    save(Store.open(str(tmp_path / "store")), CheckpointId(0, 20))
    reason = "no replica of stage 1 can use the checkpoint of commit 20: the store fails: no answer"
    scene.results = [raises(RunFailedError(reason))]
    code, totals = scene.run(f"checkpoint.resume={tmp_path / 'store'}")
    assert (code, totals["failure"]) == (1, reason) and len(scene.launched) == 1
