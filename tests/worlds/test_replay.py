"""A seed replays a world exactly, in any process."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.effort import by_effort

WORLDS = {"membership": 45, "steps": 4007, "elastic": 3, "runtime": 1}


@pytest.mark.slow
@pytest.mark.parametrize("world", by_effort(quick=list(WORLDS)[:2], usual=list(WORLDS)[:2], long=list(WORLDS)))
def test_a_seed_has_the_same_outcome_in_every_process(world: str) -> None:
    """The order of sets of strings differs between processes, and must not matter."""
    show = f"from tests.worlds.{world}.seeds import one; print(sorted(map(str, one({WORLDS[world]}).items())))"
    outcomes = {
        subprocess.run(
            [sys.executable, "-c", show],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.getcwd()},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in by_effort(quick="02", usual="02", long="025")
    }
    assert len(outcomes) == 1
