"""The folder of a trial of release db24329c is read whole, and prices a plan."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
from pydantic import TypeAdapter

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.planning.trial.arms import tried_config
from orchestrator.planning.trial.prices import with_trial
from orchestrator.planning.trial.results import Trained, read_results
from tests.releases.conftest import FOLDER


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    archive = FOLDER / "db24329c" / "trial.tar.xz"
    subprocess.run(["tar", "--no-same-owner", "-xJf", archive, "-C", tmp_path], check=True)
    monkeypatch.chdir(tmp_path / "Ida")


def test_its_results_and_its_work_files_give_the_release_s_answer():
    stored = json.loads(Path("trial/trial.json").read_text())
    results = read_results("trial")
    assert {str(one.role): results.worth(one)._asdict() for one in results.judged} == stored["worth"]
    work = [TypeAdapter(Trained).validate_json(path.read_bytes()) for path in Path("trial/work").glob("*.json")]
    assert len(work) == 9
    assert sorted(one.loss for one in work) == sorted(one.loss for one in results.trainings)


def test_its_prices_give_the_worth_that_it_has_measured():
    config = with_trial(load("small.yaml", ["model.vocab_size=512"]), "trial")
    results = read_results("trial")
    assert config.prices.is_from_trial
    assert config.prices.worth(tried_config(results.settings), 2) == pytest.approx(0.88, abs=0.005)


@pytest.mark.slow
def test_the_plan_takes_the_folder():
    assert main(["plan", "--config", "small.yaml", "model.vocab_size=512", "--trial", "trial"]) == 0
