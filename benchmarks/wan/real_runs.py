"""Real runs with emulated devices and connections."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from statistics import fmean
from typing import Any, Self

from benchmarks.testbed.cluster import BenchCluster, bench_cluster, step_durations
from benchmarks.testbed.cpu_usage import CpuUsage
from benchmarks.wan.wan_run import STAGES, Round, WanRun, rounds_of


class RealRuns:
    """Makes runs on a Ray cluster, which ends with this context manager."""

    def __init__(self) -> None:
        self._open = contextlib.ExitStack()
        self._cluster: BenchCluster | None = None
        self._reports: list[dict[str, Any]] = []
        self._cpu = CpuUsage()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._open.close()

    def measure(self, settings: Sequence[str]) -> WanRun:
        """Make a run of single steps."""
        report = self._run(settings)
        seconds = fmean(step_durations(report, skip=0))
        tokens = sum(step["tokens"] for step in report["steps"])
        return WanRun(
            seconds,
            sum(step["boundary_bytes"] for step in report["steps"]) / tokens / (STAGES - 1),
            tokens / len(report["steps"]),
            fmean(one["profile"]["time"]["link"] * seconds for one in report["participants"]),
        )

    def rounds(self, settings: Sequence[str]) -> list[Round]:
        """Make a run with replicas."""
        return rounds_of(self._run(settings)["steps"])

    def _run(self, settings: Sequence[str]) -> dict[str, Any]:
        if self._cluster is None:
            self._cluster = self._open.enter_context(bench_cluster())
        with self._cpu:
            report = self._cluster.run("simulate", settings, f"wan{len(self._reports)}", seconds=1800)
        self._reports.append(report)
        return report

    def figures(self) -> dict[str, float]:
        """Return what tells whether the machine was idle enough."""
        return {"cpu_busy_share": self._cpu.busy_share_in_steps(self._reports)} if self._reports else {}
