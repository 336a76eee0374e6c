"""`tessera stop`: ends a run through any of its participants."""

from __future__ import annotations

import contextlib
import time

from rich.console import Console

from orchestrator.config.run_config import ConfigError
from orchestrator.run.run_connection import ANSWER_S, connect

GRACE_S = 40.0
"""Time that participants have to stop by themselves. Those that remain are killed."""


def stop_run(run_id: str, address: str, console: Console) -> int:
    """Ask the run's participants to stop, wait until those on this cluster have ended, and return the exit code.

    One participant that receives the request forwards it to all others, including those on other clusters.

    Raises ConfigError if the run has no participant on this cluster, or only some with tickets.
    """
    with connect(run_id, address) as connection:
        import ray

        actors = connection.actors()
        if not actors:
            raise ConfigError(f"Run {connection.run_id} has no participant at {connection.address}. It may have ended.")
        with contextlib.suppress(ray.exceptions.RayError):  # those that do not answer are killed
            calls = [actor.stop.remote("stopped by `tessera stop`") for actor in actors.values()]
            if not any(ray.get(calls, timeout=ANSWER_S)):
                leave = f"tessera leave {connection.run_id} {' '.join(actors)}"
                raise ConfigError(f"A participant with a ticket cannot stop the run for all. Use `{leave}`.")
        console.print(f"Stopping run {connection.run_id} ({len(actors)} participants here)", highlight=False)
        deadline = time.monotonic() + GRACE_S
        while connection.actors() and time.monotonic() < deadline:
            time.sleep(0.5)
        for actor in connection.actors().values():
            with contextlib.suppress(ray.exceptions.RayError):
                ray.kill(actor, no_restart=True)
        console.print(f"Run {connection.run_id} has stopped", highlight=False)
    return 0
