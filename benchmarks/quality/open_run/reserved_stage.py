"""What it costs to train a reserved last stage again, for somebody who has all other stages and the run's text."""

from __future__ import annotations

import math
import tempfile
from dataclasses import replace
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.quality.open_run.designs import trial_arms
from benchmarks.quality.open_run.study import key_of, study_data, train_with_bar
from benchmarks.result_cache import ResultCache
from orchestrator.planning.trial.arms import Arm
from orchestrator.planning.trial.results import Trained
from orchestrator.planning.trial.scale import Scale
from orchestrator.planning.trial.training import ExactModel
from orchestrator.planning.trial.tuning import halved, with_optimizer_settings
from orchestrator.run.preparation.resolve import resolve_data
from sharding.model.interface import StageModule
from sharding.model.stage import build_stage, whole_model
from sharding.plan.partition import partition

NAME = "reserved_stage"
PERCENTS = (1, 3, 10)
"""The shares of the run's tokens on which the new stage trains."""
RATES = (1.0, 0.5)
"""Each short training has these multiples of the run's rate, and the better one counts."""


def reserved_stage_figures(cache: ResultCache, scale: Scale, console: Console, *, may_train: bool) -> dict[str, float]:
    """Print the losses with what the models write, and return them."""
    plain = trial_arms(scale)["plain"]
    _, settings = key_of(plain)
    if not may_train and not cache.find(NAME, settings):
        console.print("The study of the reserved stage has not run.")
        return {}
    results = cache.get(NAME, settings, lambda: _measured(cache, scale, plain))
    table = Table("reserved stage", "loss", "writes", box=None, pad_edge=False)
    for name, (loss, sample) in results.items():
        table.add_row(name, f"{loss:.3f}", " ".join(sample.split()))
    console.print(table, "", highlight=False, markup=False)
    return {f"reserved_loss_{name}": loss for name, (loss, _) in results.items()}


def _measured(cache: ResultCache, scale: Scale, plain: Arm) -> dict[str, tuple[float | None, str]]:
    plain = replace(plain, config=resolve_data(replace(plain.config, data=study_data(cache, scale))))
    whole = whole_model(plain.config.model, plain.config.train.seed, "cpu")
    results = {"whole_run": _trained(plain, whole), "half_run": _trained(halved(plain))}
    for percent in PERCENTS:
        tried = [_trained(arm, with_new_end(whole, arm, scale.stages)) for arm in _shortened(plain, percent)]
        results[f"again_{percent}_percent"] = min(tried, key=_loss)
    tried = [_trained(arm) for arm in _shortened(plain, PERCENTS[-1])]
    results[f"all_new_{PERCENTS[-1]}_percent"] = min(tried, key=_loss)
    return {name: (trained.loss, trained.sample) for name, trained in results.items()}


def _shortened(plain: Arm, percent: int) -> list[Arm]:
    """Return the trainings on a share of the tokens. Steps and batch shrink alike."""
    train = plain.config.train
    rows = train.num_microbatches * train.microbatch_size
    fewer_rows = max(1, round(rows * math.sqrt(percent / 100)))
    steps = train.steps * rows * percent // (100 * fewer_rows)
    shorter = replace(train, steps=steps, num_microbatches=1, microbatch_size=fewer_rows)
    arm = Arm(plain.role, f"{percent} % of the tokens", replace(plain.config, train=shorter))
    schedule = {"warmup_steps": steps // 32, "decay_start": steps // 2}
    return [with_optimizer_settings(arm, {"lr": rate * plain.config.optimizer.lr, **schedule}) for rate in RATES]


def with_new_end(trained: StageModule, arm: Arm, stages: int) -> StageModule:
    """Return a model whose last stage is new, and whose others are trained and frozen."""
    model = arm.config.model
    reserved = build_stage(model, partition(model, stages)[-1], 0, "meta").state_dict()
    # With the run's own seed, the new stage would begin where the reserved one did.
    whole = whole_model(model, arm.config.train.seed + 1, "cpu")
    for name, parameter in whole.named_parameters():
        if name not in reserved:
            parameter.requires_grad_(False).copy_(trained.get_parameter(name).detach())
    return whole


def _trained(arm: Arm, whole: StageModule | None = None) -> Trained:
    with tempfile.TemporaryDirectory() as folder:
        return train_with_bar(arm, Path(folder) / "state.pt", ExactModel(arm.config, "cpu", whole=whole))


def _loss(trained: Trained) -> float:
    return math.inf if trained.loss is None else trained.loss
