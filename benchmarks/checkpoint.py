"""The cost of checkpoints: scripts/bench checkpoint.

A run of four stages with two replicas writes checkpoints of more than 1 GB while it trains. Then one process writes and
reads the state of one stage, and for comparison the same files without any processing, in alternation.
The run's checkpoints are sealed for two of three trustees, and the one process also compares sealed with plain ones.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import psutil

from benchmarks.testbed.cluster import bench_cluster, step_durations
from benchmarks.testbed.cpu_usage import CpuUsage
from checkpoint.catalog import newest_good
from checkpoint.commit import commit, finalize_stage
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.format.receipts import StageReceipt
from checkpoint.format.seal import SEALED_VERSION, SealTerms
from checkpoint.reader import Reader, bytes_needed, open_checkpoint
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.storage.store import Store
from checkpoint.write_part import write_part
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.trustees.key_folder import KeyFolder
from sharding.plan.layer_shares import LayerShares
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig

if TYPE_CHECKING:
    from sharding.engine.engine import StageEngine

INTERVAL = 3
STEPS = 12
STEP_S = 10.0
MICROBATCHES = 4
TOKENS = 32
SETTINGS = [
    "codec.name=quantized",
    "consensus.check_share=0",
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
REPEATS = 7
TRUSTEES = ("ada", "bo", "cy")


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--only", choices=("speed",), help="without the run, which takes eight minutes on two cores")
    parser.add_argument("set", nargs="*", metavar="section.key=value")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Run the benchmark."""
    if given.only:
        with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder:
            return _alone(Path(folder) / "checkpoints", given.set)
    cpu = CpuUsage()
    with (
        tempfile.TemporaryDirectory() as state,
        patch.dict(os.environ, XDG_STATE_HOME=state),  # a sealed run makes its owner a key
        bench_cluster(object_store_mb=3000) as bench,
    ):
        url = bench.folder / "checkpoints"
        saving = [f"checkpoint.url={url}", f"checkpoint.interval={INTERVAL}", "checkpoint.keep_last=2"]
        saving.append(f"checkpoint.trustees=[{','.join(str(key.public) for key in _trustees(url))}]")
        with cpu:
            report = bench.run("simulate", [*SETTINGS, *saving, *given.set], "saves", seconds=1500)
        bench.count_orphans()
        figures = _alone(url, given.set)
    times = dict(enumerate(step_durations(report, 0), 1))
    saves = [seconds for step, seconds in times.items() if step % INTERVAL == 0]
    others = [seconds for step, seconds in times.items() if step % INTERVAL and step > 1]
    completed = [event for event in report["events"] if "tensor_bytes" in event["data"]]
    return {
        "state_mb": figures.pop("state_mb"),
        "checkpoints": float(len(completed)),
        "stall_ratio": median(saves) / median(others) - 1,
        "step_s": median(others),
        **figures,
        "cpu_busy": cpu.busy_share,
    }


def _trustees(url: Path) -> list[PrivateKey]:
    return [KeyFolder.load_or_create(str(url.parent / name)).key for name in TRUSTEES]


def _alone(url: Path, settings: list[str]) -> dict[str, float]:
    command = [sys.executable, "-m", "benchmarks.checkpoint", str(url), *SETTINGS, *settings]
    figures: dict[str, float] = json.loads(subprocess.check_output(command, text=True).splitlines()[-1])
    return figures


def _write_start(store: Store, config: RunConfig, trustees: list[PrivateKey]) -> None:
    """Write a sealed checkpoint of a new model, in place of that of a run."""
    keys = tuple(str(key.public) for key in trustees)
    id = CheckpointId(0, 0)
    stages = []
    seal = SealTerms(keys[0], "bench", "bench", keys, 2, LayerShares.of(config.model, config.layout).shares, 0.5)
    for stage in range(4):
        engine = _engine(config, 4, stage)
        inventory = engine.state_inventory()
        part = write_part(store, PartPlace(id, stage, 0, 1, "bench"), inventory, engine.named_state(), seal=seal)
        stages.append(finalize_stage(store, id, stage, [part], inventory, seal))
    commit(store, Manifest(id, "bench", 0, tuple(stages), "", version=SEALED_VERSION, seal=seal))


def _engine(config: RunConfig, stages: int, stage: int) -> StageEngine:
    from sharding.engine.engine import StageEngine
    from sharding.engine.spec import EngineSpec

    part = partition(config.model, stages)[stage]
    train = TrainConfig(steps=STEPS)
    return StageEngine(EngineSpec(model=config.model, stage=part, optimizer=config.optimizer, train=train))


def measure_alone(url: str, settings: list[str]) -> dict[str, float]:
    """Write and read one stage of the newest checkpoint in this process."""
    config = load(None, [*settings, "model.vocab_size=256"])
    store = Store.open(url)
    trustees = _trustees(Path(url))[:2]
    if not store.folders():
        _write_start(store, config, _trustees(Path(url)))
    manifest, _ = newest_good(store)

    def restore(target: StageEngine, saved: Manifest) -> Reader:
        """A sealed one takes the trustees' decryption of their shares, too, but not the wait for them."""
        keys: tuple[bytes, ...] = ()
        if saved.seal is not None:
            wanted = load_keys(store, saved)
            keys = wanted.combine({wanted.number_of(one.public): wanted.shares_of(one) for one in trustees})
        reader = open_checkpoint(store, saved, keys=keys)
        target.load_named_state(reader.read(target.state_inventory()))
        return reader

    mine = _engine(config, 4, 1)
    size = bytes_needed(mine.state_inventory())
    restore(mine, manifest)
    seconds: dict[str, list[float]] = defaultdict(list)
    written: dict[str, Manifest] = {}

    def save(kind: str, id: CheckpointId) -> None:
        seal = manifest.seal if kind == "sealed" else None
        part = write_part(store, PartPlace(id, 0, 0, 1, "bench"), mine.state_inventory(), mine.named_state(), seal=seal)
        written[kind] = replace(manifest, id=id, stages=(StageReceipt(0, 0, size, None, (part,)),), seal=seal)

    with PeakMemory() as peak:
        for number in range(REPEATS):
            kinds = ("plain", "sealed")[:: -1 if number % 2 else 1]  # neither always finds the caches of the other
            for place, kind in enumerate(kinds):
                peak.begin()
                seconds[f"{kind} write"].append(timed(partial(save, kind, CheckpointId(9000 + number, place))))
                peak.end()
            for kind in kinds:
                seconds[f"{kind} restore"].append(timed(partial(restore, mine, written[kind])))
            files = list(Path(url).glob(f"{written['plain'].id.folder}/*/*.distcp"))
            seconds["raw read"].append(timed(partial(_read, files)))
            data = [path.read_bytes() for path in files]
            seconds["raw write"].append(timed(partial(_put, store, number, data)))
            del data
            for folder in (f"plain-{number}", *(one.id.folder for one in written.values())):
                store.delete_folder(folder)

    def speed(of: str, over: str) -> float:
        return median(other / own for own, other in zip(seconds[of], seconds[over], strict=True))

    other = _engine(config, 3, 1)
    return {
        "state_mb": manifest.tensor_bytes / 1e6,
        "write_utilisation": speed("plain write", "raw write"),
        "write_mb_per_s": size / 1e6 / median(seconds["plain write"]),
        "restore_utilisation": speed("plain restore", "raw read"),
        "restore_mb_per_s": size / 1e6 / median(seconds["plain restore"]),
        "sealed_write_ratio": speed("sealed write", "plain write"),
        "sealed_restore_ratio": speed("sealed restore", "plain restore"),
        "bytes_read_ratio": restore(other, manifest).bytes_read / bytes_needed(other.state_inventory()),
        "peak_memory_ratio": peak.ratio,
    }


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
        self._process = psutil.Process()
        self._before = 0
        self._peak = 0
        self.ratio = 1.0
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
