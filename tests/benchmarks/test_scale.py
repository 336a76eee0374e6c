"""`scripts/bench scale` measures a small mesh through a loss and a join, and extrapolates by its formula."""

from __future__ import annotations

import re

import pytest

from benchmarks.scale.command import EXTRAPOLATED, extrapolated, measure


def test_a_small_mesh_is_measured_through_a_loss_and_a_join(capsys: pytest.CaptureFixture[str]) -> None:
    figures = measure(6, 4)
    assert figures.keys() >= EXTRAPOLATED.keys() and min(figures.values()) > 0
    assert figures["links_max"] <= 6 and figures["commit_s"] > 0.3, "six messages in a row, of 50 ms each"
    out, err = capsys.readouterr()
    assert "Decided" in out and re.match("[12] of 2 newcomers were admitted", err)


def test_larger_meshes_are_on_the_line_through_the_two_largest() -> None:
    found = {size: dict.fromkeys(EXTRAPOLATED, value) for size, value in ((16, 99.0), (100, 10.0), (400, 13.0))}
    figures = extrapolated(found, 10_000)
    assert (figures["commit_s"], figures["links_max"]) == pytest.approx((109.0, 37.0))
