"""Does the trainings that the cache lacks, and reads those that it has."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import rich.progress
import torch
from rich.console import Console

from benchmarks.quality.open_run.arms import EXACT, SIZES, Arm, Size, arms
from benchmarks.quality.open_run.training import Trained, train_arm
from benchmarks.result_cache import ResultCache
from checkpoint.storage.file_lock import FileLock

Trainings = dict[Size, dict[str, Trained]]
"""Size -> the finished training of each arm, by its name."""


def _name(arm: Arm, size: Size) -> str:
    return f"{arm.name}-width-{size.width}"


def finished(cache: ResultCache, sizes: Sequence[Size] = SIZES) -> Trainings:
    """Return the finished trainings."""
    found: Trainings = {}
    for size in sizes:
        for arm in arms().values():
            if path := cache.find(_name(arm, size), arm.settings(size)):
                found.setdefault(size, {})[arm.name] = Trained(**json.loads(path.read_text()))
    return found


def train_missing(cache: ResultCache, sizes: Sequence[Size], wanted: Sequence[Arm], deadline: float) -> None:
    """Train these arms at each size that has them, and begin none after a deadline by `time.monotonic`.

    Several processes can share a folder.
    """
    torch.set_num_threads(1)
    cache.folder.mkdir(parents=True, exist_ok=True)
    with rich.progress.Progress(console=Console(stderr=True)) as bars:
        for size in sizes:
            for arm in wanted:
                if time.monotonic() > deadline:
                    return
                path = cache.path(_name(arm, size), arm.settings(size))
                lock = FileLock(path.with_suffix(".lock"))
                try:
                    if arm.name in (EXACT.name, *size.arms) and lock.acquire() and not path.exists():
                        _train(cache, path, arm, size, bars)
                finally:
                    lock.release(delete=True)


def _train(cache: ResultCache, path: Path, arm: Arm, size: Size, bars: rich.progress.Progress) -> None:
    bar = bars.add_task(f"{arm.name}, width {size.width}, {size.steps} steps", total=arm.share_of_steps * size.steps)
    trained = train_arm(arm, size, lambda steps: bars.update(bar, completed=steps))
    cache.store(path, lambda file: file.write_text(json.dumps(asdict(trained)) + "\n"))
