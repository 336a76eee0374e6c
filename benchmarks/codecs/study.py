"""`scripts/bench codecs`: what codecs at the boundaries between stages cost in loss; see benchmarks/STUDIES.md."""

from __future__ import annotations

import math
import resource
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from rich.console import Console

from benchmarks.codecs.contenders import CODECS, CONFIGURED, DENSE_NAME, FIRST_SEED_ONLY, SELECTED
from benchmarks.codecs.page import split_page, write_page
from benchmarks.codecs.results import codec_results, figures, print_tables, rows
from benchmarks.codecs.speed import measure_coding
from benchmarks.codecs.training import (
    Progress,
    StudySize,
    Training,
    UnfinishedError,
    open_corpus,
    train_with,
)
from benchmarks.result_cache import ResultCache
from checkpoint.storage.file_lock import FileLock
from sharding.zero.heap import keep_heap

FULL = StudySize("small-6m", steps=488, seeds=3)
"""Two million tokens at width 256."""
SEARCH = StudySize("tiny-1.5m", steps=244, seeds=1)
"""One million tokens at width 128."""
SHORT = StudySize("tiny-1.5m", steps=100, seeds=1, validations=5)


def compare(
    size: StudySize,
    codecs: Sequence[str],
    folder: Path,
    threads: int,
    page: Path | None = None,
    minutes: float = math.inf,
) -> dict[str, float]:
    """Do the trainings that the present code has not done yet, show a table, and return the figures.

    Several processes can share a folder. Each takes the trainings that no other one has begun.

    Args:
        size: of the study.
        codecs: to compare with `dense`; all that are selected if there are none.
        folder: of the finished trainings, with a folder for each size.
        threads: torch threads.
        page: of the documentation, into which the table and a picture are written.
        minutes: after which the study is interrupted; with 0 it only shows the stored trainings, of any code.
    """
    if unknown := [name for name in codecs if name not in CODECS]:
        raise SystemExit(f"--codec {unknown[0]}: the study has no such codec. Use one of {', '.join(CODECS)}.")
    if page is not None:
        split_page(page, size.name)  # fails now, and not after hours
    cache = ResultCache(folder / size.name, show_stored=minutes <= 0)
    console = Console()
    deadline = time.monotonic() + 60 * minutes
    names = dict.fromkeys([DENSE_NAME, *(codecs or SELECTED)])
    settings = _settings(size)
    files = {
        (name, seed): cache.path(f"{name}-{seed}", settings)
        for seed in range(size.seeds)
        for name in names
        if seed == 0 or codecs or name not in FIRST_SEED_ONLY
    }
    missing = {key: path for key, path in files.items() if not path.exists()}
    if missing and not cache.show_stored:
        cache.folder.mkdir(parents=True, exist_ok=True)
        _require_same_data(size, cache, {seed for _, seed in missing})
        keep_heap()
        _say_needs(console, size, len(missing), cache.folder, threads)
        _train(console, size, cache, missing, threads, deadline)
    finished = [Training.read(path) for name, seed in files if (path := cache.find(f"{name}-{seed}", settings))]
    results = codec_results(finished, size.model(1).hidden_size)
    coding = {name: measure_coding(CONFIGURED[name]) for name in names if name in CONFIGURED}
    title = f"{size.preset}, {size.tokens:,} tokens, {len(finished)} of {len(files)} trainings"
    cells = rows(results, coding)
    print_tables(console, title, cells)
    if page is not None:
        write_page(page, size.name, title, cells, results)
    return figures(results) | cache.report()


def _settings(size: StudySize) -> list[str]:
    """Return what decides the result of a training, besides its codec, its seed and the code."""
    return [f"{name}={value}" for name, value in vars(size).items() if name != "seeds"]


def _require_same_data(size: StudySize, cache: ResultCache, seeds: Iterable[int]) -> None:
    """Refuse to add a training to those of its seed, if they have read other text."""
    for seed in seeds:
        for path in (cache.path(f"{name}-{seed}", _settings(size)) for name in CODECS):
            if path.exists() and Training.read(path).data != open_corpus(size, seed).fingerprint:
                raise SystemExit(
                    f"{path} was trained on the standard library of another Python, so its loss cannot be compared. "
                    "Use that Python, or another --folder."
                )


def _train(
    console: Console,
    size: StudySize,
    cache: ResultCache,
    files: Mapping[tuple[str, int], Path],
    threads: int,
    deadline: float,
) -> None:
    """Do these trainings until the deadline, except those of other processes."""
    for number, ((name, seed), path) in enumerate(files.items(), 1):
        lock = FileLock(path.with_suffix(".lock"))
        progress = Progress(path.with_suffix(".unfinished"), deadline)
        try:
            if lock.acquire() and not path.exists():
                training = train_with(name, CODECS[name], size, seed, threads, progress)
                cache.store(path, training.write)
                loss = training.losses[-1][1]
                minutes = training.seconds / 60
                console.print(f"{number} of {len(files)}: {name}, seed {seed}: loss {loss:.4f} after {minutes:.1f} min")
        except UnfinishedError:
            console.print(f"{name}, seed {seed}: {progress.step} of {size.steps} steps. The same command continues.")
            return
        finally:
            lock.release(delete=True)


def _say_needs(console: Console, size: StudySize, trainings: int, folder: Path, threads: int) -> None:
    """Say what the study needs, from the speed of a few steps."""
    sample = StudySize(size.preset, steps=5, seeds=1, validations=1)
    seconds = train_with(DENSE_NAME, CODECS[DENSE_NAME], sample, 0, threads).seconds
    hours = seconds / sample.work * size.work * trainings / 3600
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20
    console.print(
        f"{trainings} trainings of {size.tokens:,} tokens: about {hours:.1f} hours with {threads} threads, and "
        f"{memory:.1f} GiB of memory. Finished ones are kept in {folder}. To continue after an interruption, run the "
        "same command again."
    )
