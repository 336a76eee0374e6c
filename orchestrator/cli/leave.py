"""`tessera leave`: lets participants leave a run that continues without them."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from rich.console import Console

from actors.limits.allowance import LEAVE
from orchestrator.cli.joining.join_lock import joined_folder, running_join
from orchestrator.run.run_connection import connect

LEAVE_S = 120.0
"""How long to wait. A participant leaves between two steps, once its stage has another replica."""


def leave_run(run_id: str, names: Sequence[str], address: str, console: Console) -> int:
    """Ask participants to leave and wait until they have; return 1 if one of them is still needed, else 0.

    One that `tessera join` has started here is not awaited.

    Raises ConfigError if one of them is not on this cluster.
    """
    for name in list(names):
        if (join := running_join(joined_folder(run_id, name))) is not None:
            (join.folder / LEAVE).touch()
            when = "now" if join.why_waiting else "when its work is done and its stage has another replica"
            console.print(f"{name} leaves {when}, and its command ends.", highlight=False, soft_wrap=True)
            names = [other for other in names if other != name]
    if not names:
        return 0
    with connect(run_id, address) as connection:
        actors = connection.actors()
        remaining = {connection.checked(name, actors): actors[name] for name in names}
        for actor in remaining.values():
            actor.leave.remote("asked by `tessera leave`")
        console.print(f"Waiting until {', '.join(names)} can leave", highlight=False)
        deadline = time.monotonic() + LEAVE_S
        while remaining and time.monotonic() < deadline:
            time.sleep(0.5)
            for name, actor in list(remaining.items()):
                if _has_left(actor):
                    console.print(f"{name} has left", highlight=False)
                    del remaining[name]
        for name in remaining:
            console.print(f"{name} is still needed. It leaves once its stage has another replica.", highlight=False)
    return 1 if remaining else 0


def _has_left(actor: Any) -> bool:
    import ray

    try:
        return str(ray.get(actor.status.remote(), timeout=10.0).phase) == "left"
    except ray.exceptions.RayActorError:
        return True
    except ray.exceptions.GetTimeoutError:
        return False
