"""The stored study of the open run has the shipped settings, and the planner's prices are its results."""

from __future__ import annotations

import io
import runpy
from dataclasses import replace

import pytest
import torch

from benchmarks.quality.open_run.designs import other_arms, shipped, study_scale, trained_config, trial_arms
from benchmarks.quality.open_run.figures import figures_of
from benchmarks.quality.open_run.recipes import rounds_scale
from benchmarks.quality.open_run.reserved_stage import with_new_end
from benchmarks.quality.open_run.rounds_report import rounds_figures
from benchmarks.quality.open_run.study import finished, trainer
from benchmarks.result_cache import PUBLISHED, ResultCache
from orchestrator.config.custom_codec import with_custom_codec
from orchestrator.environment.installation.import_path import ROOT
from orchestrator.environment.output.console import PlainConsole
from orchestrator.planning.trial.results import Results
from orchestrator.planning.trial.scale import size_of
from orchestrator.planning.trial.training import ExactModel
from orchestrator.planning.worth.prices import BEST, MEASURED, WORST
from sharding.model.stage import whole_model
from sharding.plan.codec_steps import Coding
from tessera import registry

pytestmark = pytest.mark.slow


def test_the_prices_follow_from_the_stored_trainings():
    scale = study_scale()
    cache = ResultCache(PUBLISHED / "open", show_stored=True)
    trial = Results(scale, list(finished(cache, trial_arms(scale)).values()))
    arms = other_arms(scale)
    others = finished(cache, arms)
    assert others.keys() == arms.keys()
    for name, arm in arms.items():
        if name.startswith(("ratio", "narrow", "unrotated", "dense")):
            priced = MEASURED.worth(arm.config, arm.config.layout.stages)
            assert priced == pytest.approx(trial.worth(others[name]).share, abs=0.1), name
    figures = figures_of(trial, others)
    kept = figures["worth_share_whole"] / figures["worth_share"]
    assert figures["rounds_token_factor"] ** -WORST.lasting_power == pytest.approx(kept, abs=0.01)


def test_flowing_rounds_cost_what_the_study_of_rounds_has_found_and_at_best_what_is_published():
    scale = rounds_scale()
    train = trainer(ResultCache(PUBLISHED / "open", show_stored=True), scale, deadline=0)
    figures = rounds_figures(scale, train, PlainConsole(file=io.StringIO()))
    assert figures["token_factor"] <= figures["token_factor_released"]
    assert figures["token_factor_low"] < MEASURED.local_steps_factor(shipped(), 8) < figures["token_factor_high"]
    assert [BEST.local_steps_factor(shipped(), replicas) for replicas in (8, 16)] == pytest.approx([1.2, 1.4], abs=0.01)


def test_a_new_last_stage_learns_on_top_of_frozen_ones():
    scale = study_scale()
    plain = trial_arms(scale)["plain"]
    arm = replace(plain, config=replace(plain.config, model=replace(plain.config.model, vocab_size=32)))
    trained = whole_model(arm.config.model, arm.config.train.seed, "cpu")
    again = with_new_end(trained, arm, scale.stages)
    for name, parameter in again.named_parameters():
        is_open = name.startswith(("embedding.", "layers.0.", "layers.1.", "layers.2.", "layers.3."))
        assert parameter.requires_grad != is_open, name
        if parameter.ndim == 2:
            assert torch.equal(parameter, trained.get_parameter(name)) == is_open, name


def test_the_rival_learns_all_that_it_adds_and_sees_no_later_token(monkeypatch):
    config = trained_config(other_arms(study_scale())["projected-in-2-stages"])
    monkeypatch.setattr(registry, "_parts", {})
    runpy.run_path(str(ROOT / "examples" / "learned_projection.py"))
    with registry.in_this_process():
        config = with_custom_codec(replace(config, model=replace(config.model, vocab_size=32)))
        model = ExactModel(config, "cpu")
    before = {name: value.clone() for name, value in model.state_dict()["weights"].items() if "boundaries" in name}
    added = size_of(config.model) - size_of(replace(config.model, codec_ends=""))
    assert added == sum(value.numel() for value in before.values()) > 0
    ids = torch.arange(17)[None]
    for _ in range(2):  # the sender's table has no gradient while the matrix after it is zero
        model.logits(ids[:, :-1], ids[:, 1:], Coding.CODEC, 0).square().mean().backward()
        model.update(0.01)
    assert all((model.state_dict()["weights"][name] - value).abs().max() > 0.005 for name, value in before.items())
    whole, start = (model.logits(row[:, :-1], row[:, 1:], Coding.DENSE, None) for row in (ids, ids[:, :9]))
    torch.testing.assert_close(whole[:, :8], start, atol=1e-4, rtol=0)
