"""What a job remembers of its attempts, which are its starts by Slurm. All its nodes share these notes.

A note that cannot be read or written counts as missing. The run itself says what is wrong with the state directory.
"""

from __future__ import annotations

import contextlib
import math
from pathlib import Path

from pydantic import TypeAdapter

from actors.participant.storage.state_dir import state_folder
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.slurm.common_start import REMEMBERED_QUEUES
from orchestrator.slurm.job import job_id, restart_count

_BY_ATTEMPT = TypeAdapter(dict[int, float])


def fruitless_starts() -> int:
    """Return how many attempts in a row before this one have seen no step."""
    with contextlib.suppress(OSError, ValueError):
        return max(0, restart_count() - int(_note("").read_text()) - 1)
    return restart_count()


def count_from_here() -> None:
    """Store that this attempt has seen a step, or is held."""
    _write("", str(restart_count()).encode())


def recent_queues_s(queued_s: float) -> list[float]:
    """Remember how long this attempt was queued, and return the same of the last attempts."""
    queues = dict(sorted({**_numbers(".queues"), restart_count(): queued_s}.items())[-REMEMBERED_QUEUES:])
    _write(".queues", _BY_ATTEMPT.dump_json(queues))
    return list(queues.values())


def idle_since() -> float:
    """Return the `IdleRule.idle_since` that an earlier process of this attempt has noted."""
    return _numbers(".idle").get(restart_count(), math.inf)


def stalled_since() -> float:
    """Return the `IdleRule.stalled_since` that any earlier process of this job has noted."""
    return min(_numbers(".stalled").values(), default=math.inf)


def note_waits(idle_since: float, stalled_since: float) -> None:
    """Store both for the next process."""
    for suffix, since in ((".idle", idle_since), (".stalled", stalled_since)):
        _write(suffix, _BY_ATTEMPT.dump_json({restart_count(): since} if since < math.inf else {}))


def count_failure(most: int) -> int:
    """Store that this attempt has failed, and return how many in a row have. After `most`, it counts anew."""
    count = int(_numbers(".failures").get(restart_count() - 1, 0)) + 1
    _write(".failures", _BY_ATTEMPT.dump_json({restart_count(): float(count % most)}))
    return count


def _note(suffix: str) -> Path:
    return state_folder() / "slurm" / f"job-{job_id()}{suffix}"


def _numbers(suffix: str) -> dict[int, float]:
    with contextlib.suppress(OSError, ValueError):
        return _BY_ATTEMPT.validate_json(_note(suffix).read_bytes())
    return {}


def _write(suffix: str, content: bytes) -> None:
    with contextlib.suppress(OSError):
        _note(suffix).parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(_note(suffix)) as file:
            file.write(content)
