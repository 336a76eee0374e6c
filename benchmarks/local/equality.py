"""Compares splits of a model over real rank processes with a plain loop over transformers' own model.

    python -m benchmarks.local.equality [CASE ...] [--set section.key=value ...] [--device cuda] [--json PATH]

A CASE is a part of some names in `cases.py`, such as `tensor/` or `gemma3`. With `--device cuda` the ranks use NCCL,
and share a GPU if there are too few.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.local.cases import CASES, Case
from benchmarks.local.processes import RankError, RankProcesses

BOUNDS = {"loss": 1e-5, "weight": 1e-5, "norm": 1e-4}
"""Losses differ in nats, and the norms of the gradients relative to their size. AdamW would hide a wrong factor."""


def is_equal(errors: Mapping[str, Any]) -> bool:
    """Whether a case that has run is within all BOUNDS."""
    return all(errors[name] <= bound for name, bound in BOUNDS.items())


def compare(chosen: Mapping[str, Case], device: str = "cpu", jobs: int = 1) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name of each case with its errors, or with the text of its `failure`. `jobs` cases run at a time."""
    with (
        tempfile.TemporaryDirectory(prefix="tessera-equality-") as folder,
        RankProcesses(_reference, [Path(folder)], 1, device) as reference,
        ThreadPoolExecutor(jobs) as threads,
    ):
        turn = threading.Lock()

        def run_case(case: Case) -> dict[str, Any]:
            try:
                with turn:
                    (config,) = reference.call("config", case, device)
                began = time.monotonic()
                with RankProcesses(_trained_rank, [config], config.local.world_size, device) as ranks:
                    results = ranks.call("train", case.training)
                seconds = time.monotonic() - began
                with turn:
                    (errors,) = reference.call("errors", case.training, config.model, results)
            except RankError as error:
                return {"failure": str(error)}
            return {**errors, "seconds": seconds}

        yield from zip(chosen, threads.map(run_case, chosen.values()), strict=True)


# Only the processes that compute import torch.


def _reference(folder: Path, rank: int, rendezvous: str) -> Any:
    from benchmarks.local.comparison import Reference

    return Reference(folder)


def _trained_rank(*arguments: Any) -> Any:
    from benchmarks.local.comparison import TrainedRank

    return TrainedRank(*arguments)


def _line(name: str, errors: Mapping[str, Any]) -> str:
    if "failure" in errors:
        return f"{name:28} FAILED {errors['failure']}\n"
    figures = "  ".join(f"{figure} {errors[figure]:.1e}" for figure in (*BOUNDS, "moved"))
    verdict = "equal" if is_equal(errors) else f"DIFFERS, most in {errors['worst']}"
    return f"{name:28} {figures}  {errors['seconds']:3.0f} s  {verdict}\n"


def main() -> int:
    """Print a line for each case. Return 1 unless all are equal, apart from the controls, which have to differ."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=[""], metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--set", nargs="+", default=[], metavar="SETTING", help="further settings for all cases")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu")
    parser.add_argument("--jobs", type=int, default=1, help="cases at a time")
    parser.add_argument("--json", type=Path, help="write the errors to this file")
    given = parser.parse_args()
    if unknown := [part for part in given.cases if not any(part in name for name in CASES)]:
        parser.error(f"no case has {unknown[0]!r} in its name")
    chosen = {
        name: replace(case, settings=" ".join([case.settings, *given.set]))
        for name, case in CASES.items()
        if any(part in name for part in given.cases)
    }
    results = {}
    for name, errors in compare(chosen, given.device, given.jobs):
        results[name] = errors
        sys.stdout.write(_line(name, errors))
        sys.stdout.flush()
    if given.json:
        given.json.write_text(json.dumps(results, indent=1) + "\n")
    return any("failure" in errors or is_equal(errors) == CASES[name].is_control for name, errors in results.items())


if __name__ == "__main__":
    sys.exit(main())
