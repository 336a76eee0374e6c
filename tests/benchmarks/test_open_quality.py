"""The stored study of the open run has the shipped settings, and the planner's prices are its results."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from benchmarks.quality.open_run.designs import other_arms, study_scale, trial_arms
from benchmarks.quality.open_run.figures import figures_of
from benchmarks.quality.open_run.learned_boundaries import ProjectedModel
from benchmarks.quality.open_run.study import finished
from benchmarks.result_cache import PUBLISHED, ResultCache
from orchestrator.planning.worth.prices import MEASURED, WORST
from orchestrator.trial.results import Results
from sharding.plan.codec_steps import Coding

pytestmark = pytest.mark.slow


def test_the_prices_follow_from_the_stored_trainings():
    scale = study_scale()
    cache = ResultCache(PUBLISHED / "open", show_stored=True)
    trial = Results(scale, list(finished(cache, trial_arms(scale)).values()))
    arms = other_arms(scale)
    others = finished(cache, arms)
    assert others.keys() == arms.keys()
    for name, arm in arms.items():
        if name.startswith(("ratio", "subspace", "narrow", "unrotated", "dense")):
            priced = MEASURED.worth(arm.config, arm.config.layout.stages)
            assert priced == pytest.approx(trial.worth(others[name]).share, abs=0.1), name
    figures = figures_of(trial, others)
    rounds = trial_arms(scale)["rounds"].config
    flowing = replace(rounds, layout=replace(rounds.layout, reserved_stages=[-1]))
    assert MEASURED.local_steps_factor(flowing, 2) == pytest.approx(figures["rounds_token_factor"], abs=0.01)
    assert WORST.rounds_worth == pytest.approx(figures["worth_share_whole"] / figures["worth_share"], abs=0.01)


def test_the_rival_learns_all_that_it_adds_and_sees_no_later_token():
    config = other_arms(study_scale())["projected-in-2-stages"].config
    model = ProjectedModel(replace(config, model=replace(config.model, vocab_size=32)))
    before = {name: value.clone() for name, value in model.state_dict()["weights"].items() if "boundaries" in name}
    assert model.added_parameters == sum(value.numel() for value in before.values())
    ids = torch.arange(17)[None]
    model.logits(ids[:, :-1], ids[:, 1:], Coding.CODEC, 0).square().mean().backward()
    model.update(0.01)
    assert all((model.state_dict()["weights"][name] - value).abs().max() > 0.005 for name, value in before.items())
    whole, start = (model.logits(row[:, :-1], row[:, 1:], Coding.DENSE, None) for row in (ids, ids[:, :9]))
    torch.testing.assert_close(whole[:, :8], start, atol=1e-4, rtol=0)
