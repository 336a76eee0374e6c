"""scripts/bench plan [--only TEXT] [--no-runs]"""

from __future__ import annotations

import argparse

from benchmarks.plan.exhaustive import layout_gap
from benchmarks.plan.many_participants import search_seconds
from benchmarks.plan.measured_runs import compare
from benchmarks.plan.published import published_error
from benchmarks.plan.virtual_runs import compare_in_virtual_time


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench plan`."""
    command.add_argument("--only", default="", metavar="TEXT", help="only the runs whose name contains this text")
    command.add_argument("--no-runs", action="store_true", help="only what needs no Ray")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    figures = {"nanogpt_plan_error": published_error(), "layout_gap": layout_gap(), **compare_in_virtual_time()}
    figures["search_s_2000_participants"] = search_seconds(2000)
    return figures if given.no_runs else compare(given.only) | figures
