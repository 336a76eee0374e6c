"""Does the trainings that the cache lacks, and reads those that it has."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import rich.progress
import torch
from rich.console import Console

from benchmarks.codecs.training import Progress, Training, UnfinishedError
from benchmarks.quality.arms import ARMS, Arm, Size
from benchmarks.quality.training import train_arm
from benchmarks.result_cache import ResultCache
from checkpoint.storage.file_lock import FileLock

Trainings = dict[Arm, dict[int, Training]]
"""The finished trainings of each arm that has any, by their seed."""


def finished(cache: ResultCache, size: Size) -> Trainings:
    """Return the finished trainings. Raises SystemExit if they have not all read the same tokens."""
    found: Trainings = {}
    for arm in ARMS.values():
        for seed in size.seeds:
            if path := cache.find(f"{arm.name}-{seed}", arm.settings(size, seed)):
                found.setdefault(arm, {})[seed] = Training.read(path)
    if len({one.data for seeds in found.values() for one in seeds.values()}) > 1:
        raise SystemExit(f"The trainings in {cache.folder} have read different tokens. Use another --folder.")
    return found


def train_missing(cache: ResultCache, size: Size, arms: Sequence[Arm], deadline: float) -> None:
    """Train seed by seed, until a deadline by `time.monotonic`. Several processes can share a folder."""
    torch.set_num_threads(1)
    cache.folder.mkdir(parents=True, exist_ok=True)
    paths = {
        (arm, seed): cache.path(f"{arm.name}-{seed}", arm.settings(size, seed)) for seed in size.seeds for arm in arms
    }
    with rich.progress.Progress(console=Console(stderr=True)) as bars:

        def show(bar: rich.progress.TaskID, steps: int) -> None:
            bars.update(bar, completed=steps)

        missing = [key for key, path in paths.items() if not path.exists()]
        tasks = {(arm, seed): bars.add_task(f"{arm.name}, seed {seed}", total=size.steps) for arm, seed in missing}
        for (arm, seed), bar in tasks.items():
            path = paths[arm, seed]
            lock = FileLock(path.with_suffix(".lock"))
            progress = Progress(path.with_suffix(".unfinished"), deadline)
            try:
                if lock.acquire() and not path.exists():
                    cache.store(path, train_arm(arm, size, seed, progress, partial(show, bar)).write)
                    progress.path.unlink(missing_ok=True)
            except UnfinishedError:
                bars.print(f"{arm.name}, seed {seed}: stopped after step {progress.step}. The same command continues.")
                return
            finally:
                lock.release(delete=True)
