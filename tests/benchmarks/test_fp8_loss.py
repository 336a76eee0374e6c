"""The study of FP8's cost in loss trains what it says, and its stored results belong to its settings."""

from __future__ import annotations

from argparse import Namespace

import pytest
import torch

from benchmarks.local import fp8_loss
from benchmarks.local.command import PARTS

pytestmark = pytest.mark.slow


def test_wide_products_are_those_of_bf16():
    generator = torch.Generator().manual_seed(0)
    total, left, right = torch.randint(-9, 9, (3, 16, 16), generator=generator).bfloat16()
    wanted = left @ right, torch.addmm(total, left, right)
    with fp8_loss.WideProducts():
        found = left @ right, total.addmm_(left, right)
    torch.testing.assert_close(found, wanted)


def test_the_stored_trainings_give_all_figures(tmp_path):
    figures = fp8_loss.measure(tmp_path, Namespace(folder=None, stored=True))
    assert tuple(figures) == PARTS["fp8_loss"]
    assert figures["fp8_excess_loss"] == pytest.approx(figures["validation_fp8"] - figures["validation_bf16"])
    assert figures["fp8_excess_loss_stdev"] > 0
