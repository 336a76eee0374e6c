"""What the real runs of this benchmark share: settings, a cluster, and a record of what its processes use."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import psutil

from benchmarks.finetune.text import write_prose
from benchmarks.testbed.cluster import BenchCluster, bench_cluster

SAMPLE_S = 0.5
NOTABLE_BYTES = 10_000_000


def lora_settings(folder: Path, source: object, *more: str) -> list[str]:
    """Return the settings of QLoRA on prose, in fp32, with one replica of each stage and exact boundaries."""
    return [
        *(f"model.pretrained={source}", "model.frozen=nf4", f"data.source={write_prose(folder)}"),
        *("model.lora_rank=16", "model.lora_alpha=32", "model.lora_targets=all-linear", "codec.name=dense"),
        *("layout.replicas=1", "layout.max_model_share=0.7", "train.microbatch_size=1", "train.validate_every=0"),
        *("telemetry.wandb=disabled", "telemetry.progress=lines", *more),
    ]


@contextlib.contextmanager
def own_cluster(folder: Path) -> Iterator[BenchCluster]:
    """Start a cluster whose quantised weights are cached in a folder, and so deleted with it."""
    with mock.patch.dict(os.environ, HF_ASSETS_CACHE=str(folder / "assets")), bench_cluster() as cluster:
        yield cluster


def finished_run(cluster: BenchCluster, settings: Sequence[str], name: str) -> dict[str, Any]:
    """Train, and return the report. Raises SystemExit if the run does not finish."""
    output, _ = cluster.start("simulate", settings, name).communicate(timeout=3600)
    if (report := cluster.read_report(name, output))["totals"]["outcome"] != "finished":
        raise SystemExit(f"{name} has not finished:\n{output[-3000:]}")
    return report


class Usage:
    """Samples all processes that this one has started, and theirs, while it is used as a context."""

    def __init__(self) -> None:
        self.peak_bytes = 0
        """In this sum, a page that several processes share counts once."""
        self.peak_resident_bytes = 0
        """In this one, it counts for each of them."""
        self._seconds: dict[int, float] = {}
        self._samples: list[tuple[float, float]] = []
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._sample)

    def __enter__(self) -> Usage:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def processor_s(self, began: float, ended: float) -> float:
        """Return the processor time that they have used between two Unix times."""
        times, seconds = np.array(self._samples).T
        return float(np.diff(np.interp([began, ended], times, seconds))[0])

    def _sample(self) -> None:
        while not self._ended.wait(SAMPLE_S):
            processes = psutil.Process().children(recursive=True)
            resident = 0
            proportional = 0
            for one in processes:
                with contextlib.suppress(psutil.Error):
                    resident += one.memory_info().rss
                    self._seconds[one.pid] = sum(one.cpu_times()[:2])
            self._samples.append((time.time(), sum(self._seconds.values())))
            if resident > self.peak_resident_bytes + NOTABLE_BYTES:  # the kernel walks all pages for the other sum
                for one in processes:
                    with contextlib.suppress(psutil.Error):
                        proportional += one.memory_full_info().pss
                self.peak_resident_bytes = resident
                self.peak_bytes = max(self.peak_bytes, proportional)
