"""Checks the report of a run against a reference run and the guarantees of the step protocol."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

TOLERANCE = 1e-5
"""Relative difference of losses and gradient norms that rounding explains: sums have another order."""

Report = Mapping[str, Any]


def relative_error(ours: Report, reference: Report, figure: str = "loss") -> float:
    """Return the largest relative difference of a figure over all steps; infinite if a value is missing."""
    theirs = {step["step"]: step[figure] for step in reference["steps"]}
    worst = 0.0
    for step in ours["steps"]:
        wanted = theirs.get(step["step"])
        found = step[figure]
        if wanted is None or found is None:
            return float("inf")
        worst = max(worst, abs(found - wanted) / max(abs(wanted), 1e-12))
    return worst


def steps_lost(report: Report, steps: int) -> int:
    """Return how many of the run's steps are missing from the report or repeated."""
    found = [step["step"] for step in report["steps"]]
    return len(set(range(steps)) ^ set(found)) + len(found) - len(set(found))


def find_problems(report: Report, reference: Report, steps: int, microbatches: int) -> list[str]:
    """Return what is wrong with a run that should have committed all its steps, one sentence for each problem."""
    found = []
    outcome = report["totals"]["outcome"]
    if outcome != "finished":
        found.append(f"the run {outcome}: {report['totals']['failure']}")
    if lost := steps_lost(report, steps):
        found.append(f"{lost} of {steps} steps are missing or repeated")
    for figure in ("loss", "grad_norm"):
        error = relative_error(report, reference, figure)
        if not error <= TOLERANCE:
            found.append(f"{figure} differs from the reference by {error:.1e}")
    for step in report["steps"]:
        found += _find_stage_problems(step, report["config"]["layout"]["stages"], microbatches)
    return found


def _find_stage_problems(step: Mapping[str, Any], stages: int, microbatches: int) -> list[str]:
    found = []
    for stage in range(stages):
        names = [name for name, where in step["stages"].items() if where == stage]
        counted = sorted(index for name in names for index in step["counted"].get(name, []))
        if counted != list(range(microbatches)):
            found.append(f"step {step['step']}: stage {stage} counted {counted}")
        hashes = {step["hashes"][name] for name in names if name in step["hashes"]}
        if len(hashes) != 1:
            found.append(f"step {step['step']}: stage {stage} has {len(hashes)} different parameter hashes")
    return found
