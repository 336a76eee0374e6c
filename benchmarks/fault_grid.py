"""The fault grid: in each cell, one fault hits one target in one phase of a step.

Cells that differ only in their phase share a run, one after the other. Each run must equal the reference.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

from actors.interface.fault_schedule import StepPhase
from benchmarks.testbed.cluster import PHASES, SMALL_MODEL, BenchCluster, bench_cluster, step_durations
from benchmarks.testbed.verify import find_problems

VICTIMS = {
    "mesh process": "stage-1/0 mesh",
    "shard process": "stage-1/1 shard",
    "whole participant": "stage-0/1",
    "step leader": "leader",
    "two at once": "stage-0/0+stage-1/2",
}
FAULTS = {"SIGKILL": "kill {who} at", "SIGSTOP 20 s": "freeze {who} 20s at", "links cut 20 s": "partition {who} 20s at"}
PHASE_NAMES = {
    StepPhase.FORWARD: "forward",
    StepPhase.BACKWARD: "backward",
    StepPhase.AVERAGING: "averaging",
    StepPhase.PREPARED: "prepare → decision",
    StepPhase.DECIDED: "decision → apply",
}
FIRST_FAULT_STEP = 4
SETTINGS = [
    *SMALL_MODEL,
    "optimizer.lr=0.03",
    "layout.stages=2",
    "train.num_microbatches=4",
    "emulate.tokens_per_s=500",
]
"""Two stages of three replicas, with about 0.5 s per step.

With a learning rate of 0.1, gradients grow after 150 steps and amplify rounding from 1e-7 to 1e-5, without any fault.
"""
CELL_STEPS = 28
"""Steps from one fault to the next: enough for the target to recover."""
LAST_STEPS = 14
"""Further steps after the last cell of a run."""
CORES_PER_RUN = 2
"""With fewer, a killed process takes so long to import torch that it is not back before the next fault."""
TABLE_MARKS = ("<!-- grid -->", "<!-- /grid -->")


@dataclass(frozen=True)
class Cell:
    """One fault."""

    victim: str
    phase: StepPhase | None
    fault: str

    @property
    def name(self) -> str:
        """Name in the output; `--cells` selects by it."""
        return f"{self.victim} / {PHASE_NAMES[self.phase] if self.phase else 'any'} / {self.fault}"

    def fault_at(self, step: int) -> str:
        """Return the sentence of the fault schedule."""
        if self.victim == "driver":
            return FAULTS[self.fault].format(who="driver") + f" step {step}"
        who = VICTIMS[self.victim]
        if self.fault.startswith("links"):
            who = who.split(" ")[0]
        return FAULTS[self.fault].format(who=who) + f" step {step} {self.phase}"


def cells() -> list[Cell]:
    """Return all cells. Shard processes have no links that could be cut."""
    found = [
        Cell(victim, phase, fault)
        for victim in VICTIMS
        for phase in PHASES
        for fault in FAULTS
        if not (victim == "shard process" and fault.startswith("links"))
    ]
    return [*found, Cell("driver", None, "SIGKILL"), Cell("driver", None, "SIGSTOP 20 s")]


def run_cells(
    bench: BenchCluster, wanted: Sequence[Cell], reference: dict[str, Any], run_id: str
) -> list[tuple[bool, str]]:
    """Run cells one after the other in one run. Return for each whether it succeeded, and the text for the table."""
    starts = [FIRST_FAULT_STEP + CELL_STEPS * number for number in range(len(wanted))]
    steps = starts[-1] + CELL_STEPS + LAST_STEPS
    faults = ", ".join(map(Cell.fault_at, wanted, starts, strict=False))
    process = bench.start("simulate", [*SETTINGS, f"train.steps={steps}", f"faults=[{faults}]"], run_id)
    output, _ = process.communicate(timeout=900)
    report = bench.wait_for_report(run_id, 180.0 if wanted[0].victim == "driver" else 0.0, output)
    if wrong := find_cell_problems(report, reference, steps):
        return [(False, "; ".join(wrong[:3]))] * len(wanted)
    pauses = [0.0, *step_durations(report, skip=0)]
    return [(True, f"{max(pauses[start : start + CELL_STEPS]):.1f} s") for start in starts]


def find_cell_problems(report: dict[str, Any], reference: dict[str, Any], steps: int) -> list[str]:
    """Return what is wrong with a run with injected faults, one sentence for each problem."""
    wrong = find_problems(report, reference, steps, 4)
    absent = set()
    for fault in (event["data"] for event in report["events"] if event["kind"] == "fault"):
        later = [step["hashes"] for step in report["steps"] if step["step"] > fault["step"]]
        if fault["participant"] and not any(fault["participant"] in hashes for hashes in later):
            absent.add(fault["participant"])
    if absent:
        wrong.append(f"{', '.join(sorted(absent))} did not recover")
    return wrong


def grid(given: argparse.Namespace) -> dict[str, float]:
    """Make the runs; print each result and update the table."""
    wanted = [cell for cell in cells() if re.search(given.cells, cell.name)]
    runs: dict[tuple[str, str], list[Cell]] = {}
    for cell in wanted:
        runs.setdefault((cell.victim, cell.fault), []).append(cell)
    results: dict[str, str] = {}
    good = 0
    with bench_cluster() as bench:
        longest = FIRST_FAULT_STEP + CELL_STEPS * max(map(len, runs.values())) + LAST_STEPS
        reference = bench.run("reference", [*SETTINGS, f"train.steps={longest}"], "plain")

        def one(number: int, group: list[Cell]) -> dict[Cell, tuple[bool, str]]:
            try:
                return dict(zip(group, run_cells(bench, group, reference, f"cells-{number}"), strict=True))
            except (Exception, SystemExit) as error:  # this run failed; the others continue
                return dict.fromkeys(group, (False, f"{type(error).__name__}: {error}"))

        with ThreadPoolExecutor(max(1, (os.cpu_count() or 1) // CORES_PER_RUN)) as pool:
            for outcomes in pool.map(one, count(), runs.values()):
                for cell, (well, text) in outcomes.items():
                    good += well
                    results[cell.name] = text if well else f"**{text}**"
                    sys.stdout.write(f"{'ok    ' if well else 'BROKEN'} {cell.name}: {text}\n")
                sys.stdout.flush()
        orphans = bench.count_orphans()
    if given.docs:
        write_table(Path(given.docs), results)
    return {"cells": len(wanted), "cells_good": good, "orphan_processes": orphans}


def write_table(path: Path, results: dict[str, str]) -> None:
    """Update the table between the marks. Cells that were not run keep their old values."""
    head, _, rest = path.read_text().partition(TABLE_MARKS[0])
    old, _, tail = rest.partition(TABLE_MARKS[1])
    known = _read_table(old) | results
    lines = ["| Who | When | " + " | ".join(FAULTS) + " |", "|---|---|" + "---|" * len(FAULTS)]
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for cell in cells():
        when = PHASE_NAMES[cell.phase] if cell.phase else "any"
        rows.setdefault((cell.victim, when), {})[cell.fault] = known.get(cell.name, "not run")
    for (victim, when), row in rows.items():
        lines.append(f"| {victim} | {when} | " + " | ".join(row.get(fault, "–") for fault in FAULTS) + " |")
    path.write_text(f"{head}{TABLE_MARKS[0]}\n" + "\n".join(lines) + f"\n{TABLE_MARKS[1]}{tail}")


def _read_table(text: str) -> dict[str, str]:
    found = {}
    for line in text.strip().splitlines()[2:]:
        victim, when, *values = [part.strip() for part in line.strip("|").split("|")]
        found.update({f"{victim} / {when} / {fault}": value for fault, value in zip(FAULTS, values, strict=False)})
    return found
