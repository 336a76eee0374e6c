"""The cost of checkpoints: scripts/bench checkpoint.

A run of four stages with two replicas writes checkpoints of more than 1 GB while it trains. Then one process writes and
reads the state of one stage, and for comparison the same files without any processing, in alternation.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import psutil

from benchmarks.testbed.cluster import bench_cluster, step_durations
from benchmarks.testbed.cpu_usage import CpuUsage
from sharding.train_config import TrainConfig

INTERVAL, STEPS = 3, 12
STEP_S = 10.0
MICROBATCHES, TOKENS = 4, 32
SETTINGS = [
    "model.hidden_size=768",
    "model.num_layers=16",
    "model.num_heads=12",
    "model.num_kv_heads=6",
    "model.intermediate_size=2112",
    "layout.stages=4",
    "layout.replicas=2",
    f"train.num_microbatches={MICROBATCHES}",
    "train.microbatch_size=1",
    f"train.seq_len={TOKENS}",
    "train.validate_every=0",
    f"train.steps={STEPS}",
    "train.local_snapshot_interval=0",
    f"emulate.tokens_per_s={MICROBATCHES * TOKENS / 2 / STEP_S:.3f}",
    "telemetry.wandb=disabled",
    "telemetry.progress=lines",
    "telemetry.ray_metrics=false",
]
REPEATS = 5


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("set", nargs="*", metavar="section.key=value")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Run the benchmark."""
    cpu = CpuUsage()
    with bench_cluster(object_store_mb=3000) as bench:
        url = bench.folder / "checkpoints"
        saving = [f"checkpoint.url={url}", f"checkpoint.interval={INTERVAL}", "checkpoint.keep_last=2"]
        with cpu:
            report = bench.run("simulate", [*SETTINGS, *saving, *given.set], "saves", seconds=1500)
        bench.count_orphans()
        alone = subprocess.run(
            [sys.executable, "-m", "benchmarks.checkpoint", str(url), *SETTINGS, *given.set],
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        )
    times = dict(enumerate(step_durations(report, 0), 1))
    saves = [seconds for step, seconds in times.items() if step % INTERVAL == 0]
    others = [seconds for step, seconds in times.items() if step % INTERVAL and step > 1]
    completed = [event for event in report["events"] if "tensor_bytes" in event["data"]]
    figures: dict[str, float] = json.loads(alone.stdout.splitlines()[-1])
    return {
        "state_mb": figures.pop("state_mb"),
        "checkpoints": float(len(completed)),
        "stall_ratio": median(saves) / median(others) - 1,
        "step_s": median(others),
        **figures,
        "cpu_busy": cpu.busy_share,
    }


def measure_alone(url: str, settings: list[str]) -> dict[str, float]:
    """Write and read one stage of the newest checkpoint in this process."""
    from checkpoint.catalog import newest_good
    from checkpoint.format.names import CheckpointId
    from checkpoint.format.slices import TensorSlice
    from checkpoint.reader import bytes_needed, open_checkpoint
    from checkpoint.storage.store import Store
    from orchestrator.config.loading import load
    from sharding.engine.engine import EngineSpec, StageEngine
    from sharding.plan.partition import partition

    config = load(None, [*settings, "model.vocab_size=256"])

    def engine(stages: int, stage: int) -> StageEngine:
        part = partition(config.model, stages)[stage]
        train = TrainConfig(steps=STEPS)
        return StageEngine(EngineSpec(model=config.model, stage=part, optimizer=config.optimizer, train=train))

    store = Store.open(url)
    manifest, _ = newest_good(store)
    mine = engine(4, 1)
    boxes = [TensorSlice.of(one) for one in mine.state_inventory()]
    size = bytes_needed(boxes)
    files = [path for path in Path(url).glob(f"{manifest.id.folder}/stage-0001/*.distcp")]
    write, plain_write, read, plain_read = (list[float]() for _ in range(4))
    mine.load_named_state(open_checkpoint(store, manifest, [1]).read(boxes))
    with PeakMemory() as peak:
        for number in range(REPEATS):
            data = [path.read_bytes() for path in files]
            plain_write.append(timed(partial(_put, store, number, data)))
            del data
            peak.begin()
            write.append(timed(partial(_save, store, mine, number)))
            peak.end()
            plain_read.append(timed(partial(_read, files)))
            read.append(timed(lambda: mine.load_named_state(open_checkpoint(store, manifest, [1]).read(boxes))))
            for folder in (f"plain-{number}", CheckpointId(9000 + number, 1).folder):
                store.delete_folder(folder)
    other = engine(3, 1)
    wanted = [TensorSlice.of(one) for one in other.state_inventory()]
    reader = open_checkpoint(store, manifest)
    other.load_named_state(reader.read(wanted))
    return {
        "state_mb": manifest.tensor_bytes / 1e6,
        "write_utilisation": median(p / w for p, w in zip(plain_write, write, strict=True)),
        "write_mb_per_s": size / 1e6 / median(write),
        "restore_utilisation": median(p / r for p, r in zip(plain_read, read, strict=True)),
        "restore_mb_per_s": size / 1e6 / median(read),
        "bytes_read_ratio": reader.bytes_read / bytes_needed(wanted),
        "peak_memory_ratio": peak.ratio,
    }


def _save(store: Any, engine: Any, number: int) -> None:
    from checkpoint.format.names import CheckpointId, PartPlace
    from checkpoint.write_part import write_part

    place = PartPlace(CheckpointId(9000 + number, 1), 1, 0, 1, "bench")
    write_part(store, place, engine.state_inventory(), engine.named_state())


def _read(files: list[Path]) -> None:
    for path in files:
        path.read_bytes()


def _put(store: Any, number: int, data: list[bytes]) -> None:
    for index, content in enumerate(data):
        store.put(f"plain-{number}/{index}", content)


def timed(work: Callable[[], Any]) -> float:
    """Return the seconds that a function takes."""
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


class PeakMemory:
    """Measures the peak memory of this process while it writes, relative to its memory before."""

    def __init__(self) -> None:
        self._process, self._before, self._peak, self.ratio = psutil.Process(), 0, 0, 1.0
        self._measuring = self._ended = False

    def __enter__(self) -> PeakMemory:
        threading.Thread(target=self._watch, daemon=True).start()
        return self

    def __exit__(self, *given: object) -> None:
        self._ended = True

    def begin(self) -> None:
        """Begin a measurement."""
        self._before = self._peak = self._process.memory_info().rss
        self._measuring = True

    def end(self) -> None:
        """End a measurement."""
        self._measuring = False
        self.ratio = max(self.ratio, self._peak / self._before)

    def _watch(self) -> None:
        while not self._ended:
            if self._measuring:
                self._peak = max(self._peak, self._process.memory_info().rss)
            time.sleep(0.005)


if __name__ == "__main__":
    sys.stdout.write(json.dumps(measure_alone(sys.argv[1], sys.argv[2:])) + "\n")
