"""Each split over real rank processes trains as a plain loop over transformers' own model does, for 20 steps."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.local.cases import CASES, LR
from benchmarks.local.equality import BOUNDS

pytestmark = pytest.mark.slow
KINDS = ["data/", "tensor/", "expert/", "context/", "four/", "more/"]


def errors_of(kind, folder):
    command = [sys.executable, "-m", "benchmarks.local.equality", kind, "--json", str(folder / "errors.json")]
    ended = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    results = json.loads((folder / "errors.json").read_text())
    assert set(results) == {name for name in CASES if kind in name}
    return results.values()


@pytest.mark.parametrize("kind", KINDS)
def test_losses_and_final_weights_are_those_of_the_plain_loop(kind, tmp_path):
    for errors in errors_of(kind, tmp_path):
        assert all(errors[name] <= bound for name, bound in BOUNDS.items())
        assert errors["moved"] > 10 * LR


def test_missing_document_masks_and_a_tenth_more_balancing_miss_every_bound(tmp_path):
    for errors in errors_of("control/", tmp_path):
        assert all(errors[name] > 10 * bound for name, bound in BOUNDS.items())
