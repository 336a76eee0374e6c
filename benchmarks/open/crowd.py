"""The plan of the shipped open run, for `real_size.py`."""

from benchmarks.open.open_run import OpenRun
from orchestrator.planning.run_plan import RunPlan


def shipped_plan() -> RunPlan:
    """Return the plan of the configured layout of `open_3b.yaml`."""
    return OpenRun.shipped().plan()
