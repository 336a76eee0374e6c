"""The plan for 70B on sixteen homes beside the real protocols in virtual time."""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.large.predicted import LARGE_STEP, MOST_HOMES, planned, virtual_error


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the relative difference of a step's duration."""
    return {"plan_virtual_error_16_homes": virtual_error(planned(folder, "llama-3.3-70b", MOST_HOMES, *LARGE_STEP))}
