"""Participants with tensor parallel and data parallel ranks train like one process, and exchange states with it."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.sharding.support.ranks import ROOT
from tests.sharding.support.tensor_parallel_worker import LAYOUTS, TWENTY_STEPS, UPDATED, Layout

pytestmark = pytest.mark.slow
CASES = [
    pytest.param(layout, number, id=f"{layout.name}, ZeRO {zero}, {dtype}, {optimizer}")
    for layout in LAYOUTS
    for number, (zero, dtype, optimizer) in enumerate(layout.cases)
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The results of all layouts."""
    made = tmp_path_factory.mktemp("layouts")
    command = [sys.executable, "-m", "tests.sharding.support.tensor_parallel_worker", str(made)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    return made


def results(folder: Path, layout: Layout, number: int) -> list[dict[str, Any]]:
    """Return what each rank found in one case."""
    ranks = range(len(layout.ranks(folder)))
    return [json.loads((folder / f"{layout.name} {rank}.json").read_text())[number] for rank in ranks]


@pytest.mark.parametrize(("layout", "number"), CASES)
def test_losses_and_state_equal_those_of_one_process(layout: Layout, number: int, folder: Path) -> None:
    zero, dtype, optimizer = layout.cases[number]
    tolerance = 1e-5 if dtype == "fp32" else 3e-2
    alone = json.loads((folder / "one.json").read_text())["trained"][f"{dtype} {optimizer}"]
    for found in results(folder, layout, number):
        assert found["trained"]["losses"] == pytest.approx(alone["losses"], rel=tolerance)
        assert found["trained"]["after"] == results(folder, layout, number)[0]["trained"]["after"]
    state, expected = (
        torch.load(folder / f"{name} {dtype} {optimizer}" / f"{stage}.pt", weights_only=True)
        for name, stage in ((layout.name, zero), ("one", 0))
    )
    for (address, values), (wanted, other) in zip(state, expected, strict=True):
        assert address == wanted
        assert (values - other).abs().max() <= tolerance * other.abs().max(), f"{address['name']} differs"


@pytest.mark.parametrize(("layout", "number"), CASES)
def test_a_joiner_with_one_rank_continues_from_the_state_of_any_layout(
    layout: Layout, number: int, folder: Path
) -> None:
    _, dtype, optimizer = layout.cases[number]
    alone = json.loads((folder / "one.json").read_text())["trained"][f"{dtype} {optimizer}"]
    joined = json.loads((folder / "joined.json").read_text())[layout.name][number]
    assert joined["before"] == results(folder, layout, number)[0]["trained"]["before"], "the parameters differ"
    assert joined["losses"] == pytest.approx(alone["losses"], rel=1e-5 if dtype == "fp32" else 3e-2)


@pytest.mark.parametrize(("layout", "number"), CASES)
def test_replicas_have_equal_bits_after_an_update_with_the_same_average(
    layout: Layout, number: int, folder: Path
) -> None:
    expected = json.loads((folder / "one.json").read_text())["updated"][UPDATED[layout.cases[number][2]]]
    first, *others = results(folder, layout, number)
    assert first["updated"] == expected
    assert not any(other["updated"] for other in others), "only the first rank exports the state"


@pytest.mark.parametrize(("layout", "number"), CASES)
def test_an_update_from_slices_has_the_bits_of_one_from_the_exported_gradient(
    layout: Layout, number: int, folder: Path
) -> None:
    for found in results(folder, layout, number):
        assert found["kept"]["hash"] == found["trained"]["before"]
        of_slices, of_export = found["kept"]["norms"]
        assert of_slices == pytest.approx(of_export, rel=1e-12)


@pytest.mark.parametrize("layout", TWENTY_STEPS, ids=lambda layout: layout.name)
def test_losses_and_norms_of_twenty_steps_equal_those_of_one_process(layout: Layout, folder: Path) -> None:
    alone = json.loads((folder / "one.json").read_text())["long"]
    assert results(folder, layout, 0)[0]["long"] == pytest.approx(alone, rel=1e-5)
