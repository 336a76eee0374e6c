"""`scripts/bench quality --open`, made small, and the figures of its stored trainings."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from benchmarks.finetune.text import write_prose
from benchmarks.quality.open_run import training
from benchmarks.quality.open_run.arms import EXACT, SIZES, arms, shipped
from benchmarks.quality.open_run.results import Results
from benchmarks.quality.open_run.study import finished, train_missing
from benchmarks.result_cache import PUBLISHED, ResultCache
from orchestrator.config.loading import load
from orchestrator.planning.layouts import loss_table
from sharding.codecs.formats import Direction, boundary_bytes_per_token


def test_the_plain_arm_has_the_channels_and_bytes_of_the_8b_model():
    def sent(config):
        return sum(boundary_bytes_per_token(config.codec, config.model, way, config.train.seq_len) for way in Direction)

    plain = load(None, arms()["plain"].settings(SIZES[0]))
    assert plain.model.subspace == shipped().model.subspace
    assert sent(plain) == pytest.approx(sent(shipped()), rel=0.01)


@pytest.mark.slow
def test_a_tiny_study_trains_in_flowing_rounds_and_shows_its_results(tmp_path, monkeypatch):
    monkeypatch.setattr(training, "speeches", lambda: write_prose(tmp_path))
    size = replace(SIZES[0], width=32, steps=12, seq_len=16, vocab_size=300, held_out=4, validations=2, lr=0.02)
    cache = ResultCache(tmp_path / "trainings")
    train_missing(cache, [size], [EXACT, arms()["open"]], math.inf)
    found = finished(cache, [size])
    assert all(trained.loss < 0.95 * math.log(size.vocab_size) for trained in found[size].values())
    results = Results(found)
    assert results.figures()["open_loss_excess"] == found[size]["open"].loss / found[size]["exact"].loss - 1
    assert ">open<" in results.plot()


def test_plans_use_the_costs_of_the_stored_trainings():
    figures = Results(finished(ResultCache(PUBLISHED / "open", show_stored=True))).figures()
    planned = {
        "codec_equal_bytes": loss_table.OPEN_RATIO_EXCESS[8],
        "codec_128": loss_table.OPEN_RATIO_EXCESS[128],
        "subspace_equal_bytes": loss_table.SUBSPACE_RATIO_EXCESS[8],
        "subspace_128": loss_table.SUBSPACE_RATIO_EXCESS[128],
        "half_the_tokens": loss_table.OPEN_HALF_TOKENS_EXCESS,
    }
    assert planned == {name: round(figures[f"{name}_loss_excess"], 3) for name in planned}
