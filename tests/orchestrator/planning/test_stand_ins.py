"""The share limit decides whether a member can take over a second stage, and `tessera plan` says so."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from orchestrator.config.loading import load
from orchestrator.planning.planner import make_plan
from orchestrator.planning.text.sentences import notes
from sharding.plan.layer_shares import LayerShares

RUNS = Path(__file__).parents[3] / "cluster_configs" / "runs"


@pytest.mark.parametrize(("limit", "closed"), [(0.4, {0: 0.5, 1: 0.7, 2: 0.5}), (0.5, {1: 0.7}), (0.7, {})])
def test_a_stage_has_a_stand_in_if_it_fits_beside_the_smallest_other_one(limit: float, closed: dict) -> None:
    model = LayerShares((0.2, 0.5, 0.3), (range(1), range(1, 2), range(2, 3)), limit)
    assert model.without_stand_in() == pytest.approx(closed)


@pytest.mark.parametrize("name", ["mixed_homes", "quickstart"])
@pytest.mark.parametrize("vocabulary", [257, 8192, 50257])
def test_the_shipped_runs_of_four_stages_have_a_stand_in_for_each(name: str, vocabulary: int) -> None:
    config = load(RUNS / f"{name}.yaml")
    assert LayerShares.of(replace(config.model, vocab_size=vocabulary), config.layout).without_stand_in() == {}


def test_the_plan_names_a_stage_without_a_stand_in_and_a_limit_that_helps() -> None:
    def said(limit: str) -> list[str]:
        layout = ["layout.stages=3", "layout.replicas=1", "layout.layers_per_stage=[1,3,1]", limit]
        plan = make_plan(load(None, ["model.num_layers=5", "emulate.tokens_per_s=1000", *layout]), "", 0)
        return [text for text in notes(plan) if "stand in" in text]

    (text,) = said("layout.max_model_share=0.6")
    assert "for stage 1:" in text
    advice = next(word for word in text.split() if word.startswith("layout."))
    assert not any("for stage 1:" in text for text in said(advice))
