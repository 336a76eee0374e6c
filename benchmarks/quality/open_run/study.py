"""Trains the study's arms with the trial's own loop, and keeps their results."""

from __future__ import annotations

import json
import runpy
import sys
import time
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path

from pydantic import TypeAdapter
from rich.console import Console
from rich.progress import Progress

from benchmarks.quality.open_run.designs import EXAMPLES, shipped, trained_config
from benchmarks.quality.training import speeches
from benchmarks.result_cache import ResultCache
from checkpoint.storage.file_lock import FileLock
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.environment.installation.import_path import ROOT
from orchestrator.planning.closed_run import differing_settings
from orchestrator.planning.trial.arms import Arm
from orchestrator.planning.trial.results import Trained
from orchestrator.planning.trial.scale import Scale
from orchestrator.planning.trial.text import TrialText
from orchestrator.planning.trial.training import ExactModel, train_arm
from orchestrator.planning.trial.tuning import Train
from orchestrator.run.preparation.resolve import resolve_data
from sharding.config import INT8
from tessera.registry import in_this_process


def key_of(arm: Arm) -> tuple[str, list[str]]:
    """Return an arm's name and settings in the cache. Arms with equal settings share one training."""
    kind = next(filter(arm.label.startswith, EXAMPLES), str(arm.role))
    # The stored keys name every codec but that of 8 bits. A trial neither checks work nor writes checkpoints.
    unnamed = RunConfig(codec=INT8, consensus=arm.config.consensus, checkpoint=arm.config.checkpoint)
    return kind, [f"{key}={value}" for key, value in differing_settings(unnamed, arm.config).items()]


def finished(cache: ResultCache, arms: Mapping[str, Arm]) -> dict[str, Trained]:
    """Return the results that the cache has, by name."""
    found = {}
    for name, arm in arms.items():
        if path := cache.find(*key_of(arm)):
            found[name] = replace(TypeAdapter(Trained).validate_json(path.read_bytes()), label=arm.label)
    return found


def study_data(cache: ResultCache, scale: Scale) -> DataConfig:
    """Write the study's text beside its results, and return the settings that train on it."""
    cache.folder.mkdir(parents=True, exist_ok=True)
    return TrialText(shipped(f"data.source={speeches()}")).written(cache.folder, scale)


def train_missing(cache: ResultCache, scale: Scale, arms: Mapping[str, Arm], deadline: float) -> None:
    """Train what neither the cache nor another process has. No training begins after `deadline`."""
    data = study_data(cache, scale)
    for example in EXAMPLES.values():
        runpy.run_path(str(ROOT / "examples" / example))  # each registers its method
    for arm in arms.values():
        path = cache.path(*key_of(arm))
        lock = FileLock(path.with_suffix(".lock"))
        if time.monotonic() < deadline and not path.exists() and lock.acquire():
            try:
                with in_this_process():
                    _train(cache, replace(arm, config=resolve_data(replace(trained_config(arm), data=data))), path)
            finally:
                lock.release()


class MissingError(Exception):
    """A training is not stored, and may not be trained now."""


def trainer(cache: ResultCache, scale: Scale, deadline: float) -> Train:
    """Return what trains an arm unless the cache has it. It raises MissingError."""

    def train(arm: Arm) -> Trained:
        arms = {arm.label: arm}
        if not cache.show_stored and not finished(cache, arms):
            train_missing(cache, scale, arms, deadline)
        if found := finished(cache, arms):
            return found[arm.label]
        raise MissingError(arm.label)

    return train


def train_with_bar(arm: Arm, state_file: Path, model: ExactModel | None = None) -> Trained:
    """Train an arm whose config has its data, and show the progress."""
    with Progress(console=Console(stderr=True), transient=True) as progress:
        bar = progress.add_task(arm.label, total=arm.config.train.steps)
        return train_arm(arm, "cpu", state_file, lambda steps: progress.update(bar, completed=steps), model)


def _train(cache: ResultCache, arm: Arm, path: Path) -> None:
    began = time.process_time()
    state_file = path.with_suffix(".pt")
    trained = train_with_bar(arm, state_file)
    minutes = (time.process_time() - began) / 60
    cache.store(path, lambda file: file.write_text(json.dumps(asdict(trained) | {"core_minutes": minutes}) + "\n"))
    state_file.unlink(missing_ok=True)
    sys.stderr.write(f"{arm.label}: loss {trained.loss}, {minutes:.1f} core-minutes\n")
