"""The study of local steps, with a very small task."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.averaging import study, trainings
from benchmarks.averaging.command import HOME_CONFIG, averaging_settings
from benchmarks.averaging.picture import draw_study
from benchmarks.result_cache import ResultCache
from orchestrator.config.loading import load

MODEL = ("model.hidden_size=8", "model.num_layers=4", "model.num_heads=2", "model.intermediate_size=8")
STEPS = ("train.steps=6", "train.seq_len=8", "train.validate_every=2", "optimizer.warmup_steps=0")
TASK = replace(trainings.SCRATCH, settings=(*MODEL, *STEPS), seeds=(0,), sequences=4, held_out=(4, 8))
LOCAL = ["averaging.interval=2", "averaging.bits=4", "averaging.growth=0"]


def test_times_are_compared_at_the_higher_final_loss():
    assert study.time_ratio([(0, 3.0), (10, 2.0)], [(0, 3.0), (20, 2.5), (100, 1.5)]) == pytest.approx(10 / 60)


def test_the_study_takes_the_averaging_of_the_home_config():
    home = load(str(HOME_CONFIG))
    assert load(None, averaging_settings(home)).averaging == home.averaging


@pytest.mark.slow
def test_a_study_gives_its_figures_and_trains_nothing_twice(tmp_path, monkeypatch):
    results = study.run_task(TASK, LOCAL, ResultCache(tmp_path))
    figures = study.figures(TASK, results)
    assert 0 < abs(figures["loss_excess_2_replicas"]) < 0.05
    assert figures["time_to_loss_vs_exact"] < 1
    assert "one of 2 alone" in draw_study(results)
    monkeypatch.delattr(trainings, "_train")
    assert study.run_task(TASK, LOCAL, ResultCache(tmp_path)) == results
