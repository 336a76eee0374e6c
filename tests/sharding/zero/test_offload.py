"""Optimizer state in the machine's memory or on disk gives the same training."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from sharding.local_config import LocalConfig
from sharding.zero.disk_memory import DiskMemory
from tests.effort import by_effort
from tests.sharding.support.engines import state_bytes
from tests.sharding.support.moves import ONE, Place, twenty_steps
from tests.sharding.support.pipeline import STEPS, Pipeline, optimizer, reference

pytestmark = pytest.mark.usefixtures("one_rank")
SOME = [(1, "adamw", "disk"), (2, "sgd", "cpu"), (3, "adamw", "cpu")]
OTHERS = [(1, "adamw", "cpu"), (2, "sgd", "disk"), (3, "adamw", "disk"), (3, "sgd", "cpu"), (3, "sgd", "disk")]
"""They follow from `SOME`, as long as all places give the same bits."""


@pytest.mark.slow
@pytest.mark.parametrize(("zero", "name", "offload"), by_effort(quick=SOME, usual=SOME, long=SOME + OTHERS))
def test_training_with_offload_equals_plain_torch(zero: int, name: str, offload: str, tmp_path: Path) -> None:
    losses, parameters = reference(name)
    pipeline = Pipeline(zero, optimizer(name), offload=offload, offload_dir=str(tmp_path / "new"))
    for step in range(STEPS):
        assert pipeline.train(step) == pytest.approx(losses[step], rel=1e-5), step
    assert pipeline.error(parameters) < (1e-5 if name == "sgd" else 1e-4)


@pytest.mark.parametrize("zero", [1, 2, 3])
@pytest.mark.slow
def test_with_offload_the_state_has_the_same_bits(zero: int, tmp_path: Path) -> None:
    places = ("none", "cpu", "disk")
    plain, *offloaded = (Pipeline(zero, optimizer("adamw"), offload=one, offload_dir=str(tmp_path)) for one in places)
    for pipeline in (plain, *offloaded):
        for step in range(2):
            pipeline.train(step)
    expected, *found = ([state_bytes(engine) for engine in pipeline.engines] for pipeline in (plain, *offloaded))
    assert found == [expected, expected]


@pytest.mark.slow
def test_losses_and_norms_of_twenty_steps_do_not_depend_on_zero_and_offload(tmp_path: Path) -> None:
    plain = pytest.approx(twenty_steps(0, ONE), rel=1e-5)
    for zero, offload in ((2, "none"), (3, "cpu"), (3, "disk")):
        local = LocalConfig(device="cpu", offload=offload, offload_dir=str(tmp_path))
        assert twenty_steps(zero, Place(0, local)) == plain


def test_values_stay_on_disk_when_their_memory_is_released(tmp_path: Path) -> None:
    memory, values = DiskMemory(tmp_path), torch.arange(100_000, dtype=torch.float32).view(10, -1)
    copy, zeros = memory.copy(values), memory.zeros_like(values.bfloat16())
    memory.release()
    assert torch.equal(copy, values)
    assert zeros.dtype == torch.bfloat16 and not zeros.any()
    assert list(tmp_path.iterdir()) == []
