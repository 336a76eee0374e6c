"""The soak benchmark runs, and its control shows growth."""

from __future__ import annotations

import argparse

import pytest

from benchmarks.soak import command


@pytest.mark.slow
def test_the_benchmark_sees_growth_while_nothing_has_reached_its_bound(monkeypatch):
    monkeypatch.setattr(command, "YOUNG", 20)
    monkeypatch.setattr(command, "TIMED", 10)
    figures = command.run(argparse.Namespace(steps=120, output=None))
    assert min(figures[f"{who}_memory_growth_ratio"] for who in ("participant", "driver", "control")) > 3
    assert figures["journal_bytes_per_step"] > figures["decisions_bytes_per_step"] > 1000
    assert "step_cost_ratio" in figures
