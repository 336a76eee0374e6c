"""Does the trainings that a folder lacks, and reads those that it has."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import rich.progress
import torch
from rich.console import Console

from benchmarks.codecs.training import Progress, Training, UnfinishedError
from benchmarks.quality.arms import ARMS, Arm, Size
from benchmarks.quality.training import train_arm
from checkpoint.storage.file_lock import FileLock

Trainings = dict[Arm, dict[int, Training]]
"""The finished trainings of each arm that has any, by their seed."""


def _path(folder: Path, size: Size, arm: Arm, seed: int) -> Path:
    """The name has a hash of the settings, so a training with former settings for homes is not taken for today's."""
    settings = hashlib.sha256(" ".join(sorted(arm.settings(size, seed))).encode()).hexdigest()
    return folder / size.name / f"{arm.name}-{seed}-{settings[:8]}.json"


def stored(folder: Path, size: Size) -> Trainings:
    """Return the finished trainings."""
    found: Trainings = {}
    for arm in ARMS.values():
        for seed in size.seeds:
            if (path := _path(folder, size, arm, seed)).exists():
                found.setdefault(arm, {})[seed] = Training.read(path)
    if len({one.data for seeds in found.values() for one in seeds.values()}) > 1:
        raise SystemExit(f"The trainings in {folder / size.name} have read different tokens. Use another --folder.")
    return found


def train_missing(folder: Path, size: Size, arms: Sequence[Arm], deadline: float) -> None:
    """Train seed by seed, until a deadline by `time.monotonic`. Several processes can share a folder."""
    torch.set_num_threads(1)
    (folder / size.name).mkdir(parents=True, exist_ok=True)
    paths = {(arm, seed): _path(folder, size, arm, seed) for seed in size.seeds for arm in arms}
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
                    train_arm(arm, size, seed, progress, partial(show, bar)).write(path)
                    progress.path.unlink()
            except UnfinishedError:
                bars.print(f"{arm.name}, seed {seed}: stopped after step {progress.step}. The same command continues.")
                return
            finally:
                lock.release(delete=True)
