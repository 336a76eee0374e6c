"""A stranger's card that fails on request. Ray's workers import this module if their machine has `journey.FLAKY`.

A file `card-nan` in the home folder gives one NaN. While there is a file `card-hangs`, no pass ends.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from actors.interface.fault_schedule import Lie
from actors.shards.shard import Shard
from actors.steps.shared.effects import Cheat

_compute = Shard.compute


def _compute_or_fail(shard: Shard, *given: Any, **named: Any) -> Any:
    while (Path.home() / "card-hangs").exists():
        time.sleep(0.1)
    if (request := Path.home() / "card-nan").exists():
        request.unlink()
        shard.execute(Cheat(Lie.NAN))
    return _compute(shard, *given, **named)


Shard.compute = _compute_or_fail  # type: ignore[method-assign, assignment]
