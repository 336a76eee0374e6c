"""A schedule whose phases do not fit is named, and a resume says how the learning rate changes."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from checkpoint.format.manifest import CHANGES
from orchestrator.artifacts.saved.changed_settings import changed_settings
from orchestrator.cli.main import main
from orchestrator.config.loading import as_yaml, load
from orchestrator.config.optimizer_checks import schedule_warnings

WSD = "optimizer.schedule=wsd"


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ([WSD, "optimizer.decay_start=900"], "never decays"),
        ([WSD, "optimizer.decay_start=500"], "never decays"),
        (["optimizer.warmup_steps=2000", "optimizer.lr=0.004"], "ends the run during it, at a learning rate of 0.001"),
        (["optimizer.warmup_steps=200", "optimizer.schedule_start=400"], "lasts until step 600"),
        ([WSD, "optimizer.warmup_steps=100", "optimizer.decay_start=50"], "begins at step 50, before"),
        ([WSD, "optimizer.warmup_steps=480"], "begins at step 450, before"),
        (["optimizer.schedule_start=500"], "so the learning rate stays at"),
        ([WSD, "optimizer.warmup_steps=100", "optimizer.decay_start=499"], ""),
        (["train.steps=3"], ""),
    ],
)
def test_phases_that_do_not_fit_are_named_and_still_run(settings: list[str], says: str) -> None:
    config = load(None, ["train.steps=500", *settings])
    lines = schedule_warnings(config.optimizer, config.train.steps)
    assert [says in line for line in lines] == [True] * bool(says)


def test_the_start_prints_the_warning(tmp_path, capfd) -> None:
    (tmp_path / "a.txt").write_text("The ferry leaves at nine. " * 99)
    data = [f"data.source={tmp_path / 'a.txt'}", f"data.cache={tmp_path / 'cache'}"]
    assert main(["data", *data, WSD, "optimizer.decay_start=900", "train.steps=500"]) == 0
    assert "never decays" in capfd.readouterr().out


def resumed(before: list[str], now: list[str], commit: int, steered: dict | None = None) -> str:
    common = ["optimizer.lr=0.003", "optimizer.warmup_steps=2", "train.steps=20"]
    position = {CHANGES: json.dumps({"values": steered or {}, "mixes": []})}
    config = as_yaml(load(None, [*common, *before]))
    manifest = SimpleNamespace(config=config, version=2, data_position=position, id=SimpleNamespace(commit=commit))
    [change] = changed_settings(manifest, load(None, [*common, *before, *now]))
    return change.sentence


@pytest.mark.parametrize("schedule", ["wsd", "cosine"])
def test_a_finished_run_that_is_resumed_says_both_rates_and_the_remedy(schedule: str) -> None:
    sentence = resumed([f"optimizer.schedule={schedule}"], ["train.steps=40"], 20)
    new = {"wsd": "0.003", "cosine": "0.00171"}[schedule]
    assert f"jumps from 0.0003 to {new}; optimizer.schedule_start=20" in sentence


def test_the_rates_of_a_resume_include_what_was_set_while_the_run_trained() -> None:
    assert resumed([WSD], ["optimizer.lr=0.001"], 10).endswith("goes from 0.003 to 0.001")
    assert resumed([WSD], ["train.steps=40"], 10, {"optimizer.lr": 0.002}).endswith("goes from 0.002 to 0.002")
