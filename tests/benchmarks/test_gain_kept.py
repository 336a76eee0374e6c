"""The study of the gain kept, with a tiny random model."""

from __future__ import annotations

from unittest import mock

import pytest

from benchmarks.finetune import gain_kept
from benchmarks.large.shapes import write_model
from benchmarks.result_cache import ResultCache
from sharding.config import ModelConfig

MODEL = ModelConfig(vocab_size=256, hidden_size=64, num_layers=2, intermediate_size=64, max_positions=64)


@pytest.mark.slow
def test_each_arm_is_judged_against_the_dense_tuning_and_is_kept(tmp_path, monkeypatch):
    monkeypatch.setattr("orchestrator.planning.traffic_settings.HIGHEST_TUNING_LR", 1.0)  # three steps need a high rate
    model = str(write_model(tmp_path / "model", MODEL))
    settings = ("data.tokenizer=bytes", "train.steps=3", "train.seq_len=16", "optimizer.lr=1e-2")
    study = gain_kept.Study(model, settings, held_out_rows=4, seeds=(0,), rounded=(("tiny", model),))
    figures = gain_kept.measure(ResultCache(tmp_path), study)
    assert figures["dense_gain"] > 0.05
    assert 0 < figures["gain_kept_last_stage_only"] < 0.8 < figures["gain_kept_two_stages"] < 1.2
    assert 1 not in [figures[f"gain_kept_{arm}"] for arm in gain_kept.ARMS], "each arm changes the training"
    assert 0 < abs(figures["nf4_loss_excess_tiny"]) < 0.05
    assert figures["nf4_loss_excess_tiny"] == pytest.approx(figures["nf4_loss_excess_tiny_in_transformers"], abs=1e-5)
    assert 0 < abs(figures["int8_loss_excess_tiny"]) < abs(figures["nf4_loss_excess_tiny"])
    with mock.patch.object(gain_kept, "_held_out_loss", side_effect=AssertionError):
        assert gain_kept.measure(ResultCache(tmp_path), study) == figures
