"""What the tables of measured losses say between and beyond their entries, whatever those are."""

from __future__ import annotations

import pytest

from orchestrator.config.loading import load
from orchestrator.planning.layouts import large_models, loss_table
from orchestrator.planning.layouts.loss_table import flowing_excess, ratio_excess, token_factor
from orchestrator.planning.traffic_settings import loss_costs

OPEN = ["layout.reserved_stages=[-1]", "averaging.flowing=true", "optimizer.name=muon", "averaging.interval=16"]


@pytest.fixture
def tables(monkeypatch):
    for name, value in {
        "FLOWING_EXCESS": {8: {16: 0.05}, 16: {4: 0.02, 16: 0.1}},
        "TWO_BIT_EXCESS": 0.01,
        "HALF_TOKENS_EXCESS": 0.1,
        "OPEN_RATIO_EXCESS": {16.0: 0.02, 64.0: 0.04},
        "SUBSPACE_RATIO_EXCESS": {6.0: 0.0, 48.0: 0.02},
        "OPEN_HALF_TOKENS_EXCESS": 0.02,
    }.items():
        monkeypatch.setattr(loss_table, name, value)


def test_the_shipped_tables_return_their_entries():
    for interval, row in loss_table.FLOWING_EXCESS.items():
        assert {replicas: flowing_excess(replicas, interval) for replicas in row} == pytest.approx(row)
    for table in (loss_table.RATIO_EXCESS, loss_table.OPEN_RATIO_EXCESS, loss_table.SUBSPACE_RATIO_EXCESS):
        assert all(ratio_excess(ratio, table) >= excess for ratio, excess in table.items())


@pytest.mark.parametrize(
    ("replicas", "interval", "excess"),
    [(1, 16, 0.0), (16, 1, 0.0), (8, 16, 0.06), (32, 16, 0.14), (4, 8, 0.01), (16, 4, 0.025), (16, 64, 0.4)],
)
def test_flowing_rounds_cost_more_with_replicas_and_interval(tables, replicas, interval, excess):
    assert flowing_excess(replicas, interval) == pytest.approx(excess)


def test_a_ratio_beyond_the_table_always_costs_more():
    rising = [ratio_excess(ratio, {16.0: 0.02, 64.0: 0.04}) for ratio in (4, 32, 256)]
    assert rising == pytest.approx([0.01, 0.03, 0.06])
    falling = [ratio_excess(ratio, {16.0: 0.04, 64.0: 0.03}) for ratio in (16, 64, 128, 256)]
    assert falling[0] == falling[1] < falling[2] < falling[3]


def test_the_plan_says_that_the_cost_of_a_high_ratio_is_extrapolated():
    (sentence,) = loss_costs(load(None, ["codec.name=transform", "codec.ratio=1000"]), 4, 1)
    assert f"by extrapolation {100 * ratio_excess(1000, loss_table.RATIO_EXCESS):.1f} % at 1000" in sentence


def test_each_study_turns_its_excess_into_tokens_by_its_own_control(tables):
    def factor(*settings):
        return token_factor(load(None, [*OPEN, *settings]), 4, 16)

    assert factor("averaging.bits=4") == pytest.approx(2)
    assert factor("averaging.bits=4", "codec.name=transform", "codec.ratio=16") == pytest.approx(4)
    narrow = ("averaging.bits=4", "model.hidden_size=128", "model.subspace=16", "optimizer.decay_embeddings=false")
    assert factor(*narrow, "codec.name=transform", "codec.ratio=16") == pytest.approx(4)  # its channels fit ratio 48
    assert factor("averaging.bits=2") == pytest.approx(2.15, abs=0.005)


def test_published_costs_agree_with_their_sources(tables):
    own = loss_table.tokens_for(flowing_excess(large_models.MULOCO_REPLICAS, large_models.MULOCO_INTERVAL), 0.1)
    assert large_models.published_averaging_factor(own) == pytest.approx(large_models.MULOCO_FACTOR)
    assert large_models.published_averaging_factor(1.0) == 1
    assert large_models.half_tokens_excess(8e9, 503e9) == pytest.approx(0.022, abs=0.001)
    assert large_models.tokens_of_larger(8e9, 503e9, 8e9) == pytest.approx(503e9)
    assert large_models.tokens_of_larger(8e9, 503e9, 12.8e9) == pytest.approx(0.67 * 503e9, rel=0.02)
