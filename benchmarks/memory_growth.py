"""Memory growth of participants that survive many failures of the others: scripts/bench elastic --memory FAILURES."""

from __future__ import annotations

import argparse
import contextlib
import subprocess
import sys
import threading
import time

import psutil

from benchmarks.testbed.cluster import SMALL_MODEL, BenchCluster, bench_cluster

FAULTS = (
    "kill {} mesh",
    "kill {} shard",
    "freeze {} 3s",
    "slow {} x3 3s",
    "partition {} 3s",
    "one-way {} 3s",
    "kill {}",
)
FIRST_FAULT_S = 10.0
FAULT_INTERVAL_S = 5.0
STEP_S = 0.9

Sample = tuple[int, dict[int, int]]
"""(failures so far, process id -> memory in bytes)."""


def measure_memory_growth(given: argparse.Namespace, failures: int) -> dict[str, float]:
    """Inject all kinds of faults into four of six participants in turn, and measure the processes that never fail."""
    faults = []
    for number in range(failures):
        target = f"stage-{number % 2}/{1 + number // 2 % 2}"
        fault = FAULTS[number % len(FAULTS)].format(target)
        faults.append(f"{fault} at second {FIRST_FAULT_S + FAULT_INTERVAL_S * number:.0f}")
    steps = int((FIRST_FAULT_S + FAULT_INTERVAL_S * failures) / STEP_S)
    settings = [*SMALL_MODEL, "layout.stages=2", "train.num_microbatches=6", "emulate.tokens_per_s=300", *given.set]
    with bench_cluster() as bench:
        arguments = [*settings, f"train.steps={steps}", f"faults=[{', '.join(faults)}]"]
        run = bench.start("simulate", arguments, "memory")
        reader = threading.Thread(target=run.communicate, daemon=True)
        reader.start()
        samples = _sample(bench, run, failures)
        subprocess.run(
            [sys.executable, "-m", "orchestrator", "stop", "memory", "--address", bench.address],
            check=False,
            capture_output=True,
        )
        reader.join(60)
        bench.count_orphans()
    return _growth(samples)


def _sample(bench: BenchCluster, run: subprocess.Popen[str], failures: int) -> list[Sample]:
    """Sample the memory of all participants every two seconds, from the first failure to the last."""
    log = bench.folder / "memory" / "faults"
    samples: list[Sample] = []
    while run.poll() is None:
        time.sleep(2.0)
        happened = len(list(log.glob("*.json"))) if log.exists() else 0
        if happened:
            samples.append((happened, {process.pid: _unique_bytes(process) for process in bench.actors()}))
        if happened >= failures:
            break
    return samples


def _unique_bytes(process: psutil.Process) -> int:
    """Return the memory that only this process uses; 0 if it has ended."""
    with contextlib.suppress(psutil.Error):
        return int(process.memory_full_info().uss)
    return 0


def _growth(samples: list[Sample]) -> dict[str, float]:
    """Compare the processes that lived from the first tenth of the failures to the last."""
    last, final = samples[-1]
    first, begin = next(sample for sample in samples if sample[0] >= last // 10)
    survivors = [pid for pid in begin if final.get(pid)]
    growth = max(final[pid] - begin[pid] for pid in survivors)
    return {
        "failures": last,
        "survivors": len(survivors),
        "memory_growth_mb_per_100_failures": growth * 100 / (last - first) / 2**20,
    }
