"""Training continues after a named state is moved between ZeRO stages."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.effort import by_effort
from tests.sharding.support.moves import ONE, read, write

pytestmark = pytest.mark.usefixtures("one_rank")


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory, one_rank: None) -> tuple[Path, dict[int, dict[str, Any]]]:
    """A folder with the states of all ZeRO stages, and the results of continued training."""
    folder = tmp_path_factory.mktemp("written")
    return folder, {zero: write(zero, "fp32", "adamw", ONE, folder) for zero in range(4)}


@pytest.mark.parametrize("shift", by_effort(quick=(0, 1), usual=(0, 1), long=(0, 1, 2, 3)))
@pytest.mark.parametrize("source", [0, 1, 2, 3])
@pytest.mark.slow
def test_training_resumes_from_any_zero_stage_on_any_other(
    source: int, shift: int, written: tuple[Path, dict[int, dict[str, Any]]]
) -> None:
    (folder, origins), zero = written, (source + shift) % 4
    origin, found = origins[source], read(source, zero, "fp32", "adamw", ONE, folder)
    assert found["before"] == origin["before"], "the parameters differ"
    assert found["losses"] == pytest.approx(origin["losses"], rel=1e-5)
    if source == zero:
        assert found == origin, "the bits differ on the same layout"
