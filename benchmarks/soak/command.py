"""Whether the cost of a step grows with the age of a run: scripts/bench soak.

The run is made up: a step a second, a validation every 10 steps, a checkpoint's event every 100, an outage every 500.
The participant keeps records, decisions and events, and answers a poll at each step. The driver orders the commits,
prints progress lines, and writes journals and the report. The control is a driver that also reports every step.

Memory is the size of the Python objects that these classes reach; in that of the process, libraries would hide growth.
Time is the processor time of the last 100 steps of a young and an old run, measured in turn, with a report every 10.
"""

from __future__ import annotations

import argparse
import gc
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from types import FunctionType, ModuleType

from rich.console import Console
from rich.progress import track

from benchmarks.soak.processes import Processes
from benchmarks.soak.recorded_run import STEP_S
from orchestrator.telemetry.sinks.recorder import MIN_REPORT_INTERVAL_S

YOUNG = 1000
"""Steps of the run with which the old one is compared."""
WRITE_EVERY = round(MIN_REPORT_INTERVAL_S / STEP_S)
TIMED = 10 * WRITE_EVERY
"""The last steps of each run, whose processor time is measured."""
UNTIMED_WRITE_EVERY = 10_000
"""Before these, the report is written rarely: otherwise the benchmark would take an hour."""
ROLES = ("participant", "driver")


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--steps", type=int, default=100_000, metavar="N", help=f"of the old run, at least {YOUNG}")
    parser.add_argument("--output", metavar="FOLDER", help="keep the old run's report and journals in this folder")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Run the benchmark."""
    if given.steps < YOUNG:
        raise SystemExit(f"--steps must be at least {YOUNG}, the step with which the last one is compared.")
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as name:
        young = Processes(Path(name) / "young")
        old = Processes(Path(given.output or Path(name) / "old"))
        for one, steps in ((young, YOUNG), (old, given.steps)):
            for step in track(range(1, steps - TIMED + 1), f"{steps:,} steps", console=Console(stderr=True)):
                one.step(writes_report=step % UNTIMED_WRITE_EVERY == 0)
            one.nanoseconds.clear()
        gc.collect()
        gc.freeze()  # or a full collection of this shared heap would count for whoever happens to start it
        for _ in range(TIMED // WRITE_EVERY):  # in turn, so that other load on the machine slows both alike
            for one in (young, old):
                for step in range(1, WRITE_EVERY + 1):
                    one.step(writes_report=step == WRITE_EVERY)
        gc.unfreeze()
        before, after = ({who: reachable_bytes(held) for who, held in one.held.items()} for one in (young, old))
        young.close()
        old.close()
        sizes = {path.name: path.stat().st_size for path in old.folder.iterdir()}
    return {
        **_ratios("memory_growth_ratio", before, after),
        **_ratios("step_cost_ratio", young.nanoseconds, old.nanoseconds),
        "journal_bytes_per_step": sum(sizes[f"{one}.jsonl"] for one in ("metrics", "events", "decisions")) / old.steps,
        **{f"{one}_bytes_per_step": sizes[f"{one}.jsonl"] / old.steps for one in ("metrics", "decisions")},
        **{f"{who}_memory_mb": after[who] / 1e6 for who in ROLES},
        **{f"{who}_step_ms": old.nanoseconds[who] / TIMED / 1e6 for who in ROLES},
        "report_mb": sizes["report.json"] / 1e6,
    }


def _ratios(name: str, before: Mapping[str, int], after: Mapping[str, int]) -> dict[str, float]:
    """Return the ratio of each role, the larger of both, and that of a driver which also does what the control does."""
    ratios = {f"{who}_{name}": after[who] / before[who] for who in ROLES}
    control = (after["driver"] + after["control"]) / (before["driver"] + before["control"])
    return {name: max(ratios.values()), **ratios, f"control_{name}": control}


def reachable_bytes(root: object) -> int:
    """Return the size of all Python objects that can be reached from one, without classes, functions and modules."""
    seen = {id(root)}
    waiting = [root]
    size = 0
    while waiting:
        one = waiting.pop()
        size += sys.getsizeof(one)
        for other in (*gc.get_referents(one), *(one if isinstance(one, dict) else ())):
            if id(other) not in seen and not isinstance(other, type | FunctionType | ModuleType):
                seen.add(id(other))
                waiting.append(other)
    return size
