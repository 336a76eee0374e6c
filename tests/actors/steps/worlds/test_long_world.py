"""A run with tickets, absences and a store, through the real encoders of messages and votes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.effort import by_effort
from tests.worlds.steps.long_world import LongWorld, Size


@pytest.mark.slow
def test_nobody_stays_out_and_every_checkpoint_completes(tmp_path: Path) -> None:
    short = Size(members=12, steps=100, keys=24, away=70, checkpoint_interval=10)
    size = by_effort(quick=short, usual=short, long=Size(members=48, steps=300, keys=80, away=200))
    seen = LongWorld(0, size, tmp_path).play()
    assert (seen["members"], seen["keys"], seen["stayed_out"]) == (size.members, size.keys, 0)
    assert seen["returns"] == seen["absences"] == seen["vote_files_read"] - 1 > 0
    assert seen["checkpoints_complete"] == seen["checkpoints_due"] > 0
