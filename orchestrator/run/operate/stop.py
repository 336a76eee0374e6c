"""Carries out `tessera stop`, which ends a run after a last checkpoint, and `tessera leave`, for single participants.

Both commands run beside the driver, and work without one: they connect to the run's Ray cluster and call its
MeshActors. A participant that a `tessera join` runs is told to leave by a file in its folder instead.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import psutil
from rich.console import Console

from actors.interface.status import MeshStatus, RunPhase
from actors.limits.allowance import LEAVE
from actors.participant.storage.state_dir import NOTICE, joined_folder
from actors.run_events.run_end import RunStopping
from actors.steps.consensus.contributors import public_name
from orchestrator.config.loading import from_yaml
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.final_checkpoint import show_checkpoint
from orchestrator.run.control.run_connection import ANSWER_S, RunConnection, connect
from orchestrator.run.ending.stopping import last_checkpoint_limit_s, wait_for_stop
from orchestrator.run.local.join_lock import LOCK, RunningJoin, running_join, seat_here
from orchestrator.run.local.local_cluster import keep_local_cluster
from orchestrator.run.local.run_claim import is_under_way
from orchestrator.run.participants.calls import answers_in_time
from sharding.extensions import Hook

GRACE_S = 40.0
"""Time that the processes of a run have to end by themselves once it has stopped. Those that remain are killed."""
POLL_S = 0.25
REASON = "stopped by `tessera stop`"
ENDED = (RunPhase.STOPPED, RunPhase.FINISHED, RunPhase.FAILED)
LEAVE_S = 120.0
"""How long to wait. A participant leaves between two steps, once its stage has another replica."""
_AFTER_STOP: Hook[Callable[[RunConfig, MeshStatus, Console], None]] = Hook(
    "orchestrator", "operate.hooks", "run_stopped"
)
"""Does what the run's driver would have done at its end. It gets the last status."""


def stop_run(run_id: str, address: str, console: Console) -> int:
    """Ask the run's participants to stop, wait until those on this cluster have ended, and return the exit code.

    They tell all others, including those on other clusters. Ctrl+C skips the last checkpoint.

    Raises ConfigError if the run has no participant on this cluster, or only some with tickets.
    """
    with connect(run_id, address, as_owner=True) as connection:
        import ray

        run_id = connection.run_id
        actors = connection.actors()
        is_waiting = not actors and bool(connection.driver_waits())
        connection.stop_driver()
        # A driver that waits for nodes has no participants, and ends as soon as it reads the request.
        if is_waiting:
            wait_while(lambda: bool(connection.driver_waits()))
            console.print(f"Run {run_id} has stopped. It was waiting for nodes")
            return 0
        if not actors:
            raise ConfigError(f"Run {run_id} has no participant at {connection.address}. It may have ended.")
        keep_local_cluster(connection.address)
        texts = answers_in_time([actor.config_text.remote() for actor in actors.values()], ANSWER_S)
        watch = _Watch(connection)
        watch.poll()  # for the last checkpoint, in case the participants are gone before the next poll
        accepted = answers_in_time([actor.stop.remote(REASON) for actor in actors.values()], ANSWER_S)
        if accepted and not any(accepted):
            leave = f"tessera leave {run_id} {' '.join(actors)}"
            raise ConfigError(f"A participant with a ticket cannot stop the run for all. Use `{leave}`.")
        console.print(f"Stopping run {run_id} ({len(actors)} participant{'s' * (len(actors) > 1)} here)")
        # Take the config of a participant whose site may stop the run. It is None if no such participant answers.
        config = next((candidate for candidate in map(from_yaml, texts) if candidate.site.manages), None)
        if config and not wait_for_stop(config, watch.has_ended, last_checkpoint_limit_s(config), console):
            answers_in_time([actor.stop.remote(REASON, save=False) for actor in actors.values()], ANSWER_S)
        elif config and config.checkpoint.copies:
            from orchestrator.run.mirror.control import wait_for_mirror

            wait_for_mirror(config.checkpoint, console.print)
        wait_while(lambda: bool(connection.actors()))
        for actor in connection.actors().values():
            with contextlib.suppress(ray.exceptions.RayError):
                ray.kill(actor, no_restart=True)
    if config and config.site.starts_all:  # so that the next command can continue in its store
        wait_while(lambda: is_under_way(run_id))
    console.print(f"Run {run_id} has stopped")
    if config and watch.newest:
        for after_stop in _AFTER_STOP.all():
            after_stop(config, watch.newest, console)
    if config and not config.site.trains:
        return 0
    if config:
        events, step = (watch.newest.events, watch.newest.step) if watch.newest else ((), 0)
        show_checkpoint(config, events, finished=False, console=console, last_commit=step, is_remote=True)
    else:
        console.print("No participant has answered, so no last checkpoint was written.")
    return 0


def settled_command(folder: Path) -> RunningJoin | None:
    """Return the `tessera join` or `host` of a participant's folder, if one runs.

    Between two runs such a command replaces its process and holds no lock, so wait until that is over.
    """

    def is_without_lock() -> bool:
        with contextlib.suppress(OSError, ValueError, psutil.Error):
            process = psutil.Process(int((folder / LOCK).read_text().partition(" ")[0]))
            is_command = process.pid != os.getpid() and not {"join", "host"}.isdisjoint(process.cmdline())
            return is_command and running_join(folder) is None
        return False

    wait_while(is_without_lock)
    return running_join(folder)


class _Watch:
    """Follows a run until it has ended."""

    def __init__(self, connection: RunConnection) -> None:
        self._connection = connection
        self.newest: MeshStatus | None = None
        self._has_ended = False
        self._saving: set[str] = set()
        """Participants that were seen to stop with a last checkpoint."""

    def has_ended(self) -> bool:
        """Poll, and return whether the run has ended."""
        self.poll()
        return self._has_ended

    def poll(self) -> None:
        """Ask once for the status. The run's driver may have ended the participants already."""
        time.sleep(POLL_S)
        try:
            self.newest = self._connection.status()
        except ConfigError:
            self._has_ended = not self._connection.actors()
            return
        if self.newest.phase not in ENDED:
            self._has_ended = False
            return
        statuses = self._connection.statuses()  # one that was cut off, or was restarting, ends before the others
        for status in statuses:
            if any(event.name == RunStopping.__name__ for event in status.events):
                self._saving.add(status.observer)
        savers = [status for status in statuses if status.observer in self._saving]
        # Prefer a participant that is still saving, and then the one with the latest event.
        self.newest = max([self.newest, *savers], key=lambda status: (status.phase not in ENDED, _last_news(status)))
        self._has_ended = self.newest.phase in ENDED


def _last_news(status: MeshStatus) -> float:
    return status.events[-1].time if status.events else 0.0


def wait_while(condition: Callable[[], bool]) -> None:
    """Poll until the condition is false, for `GRACE_S` at most."""
    deadline = time.monotonic() + GRACE_S
    while condition() and time.monotonic() < deadline:
        time.sleep(POLL_S)


def leave_run(run_id: str, names: Sequence[str], address: str, console: Console) -> int:
    """Ask participants to leave and wait until they have; return 1 if one of them is still needed, else 0.

    One that `tessera join` has started here is not awaited.

    Raises ConfigError if one of them is not on this cluster.
    """
    for name in list(names):
        folder = joined_folder(run_id, seat_here(run_id, public_name(name)))
        if (join := settled_command(folder)) is not None:
            (join.folder / LEAVE).touch()
            is_free = join.why_waiting or (join.folder / NOTICE).exists()
            when = "now" if is_free else "when its work is done and its stage has another replica"
            console.print(f"{name} leaves {when}, and its command ends.")
            names = [other for other in names if other != name]
    if not names:
        return 0
    with connect(run_id, address) as connection:
        actors = connection.actors()
        remaining = {connection.checked(name, actors): actors[name] for name in names}
        for actor in remaining.values():
            actor.leave.remote("asked by `tessera leave`")
        console.print(f"Waiting until {', '.join(names)} can leave")
        deadline = time.monotonic() + LEAVE_S
        while remaining and time.monotonic() < deadline:
            time.sleep(0.5)
            for name, actor in list(remaining.items()):
                if _has_left(actor):
                    console.print(f"{name} has left")
                    del remaining[name]
        for name in remaining:
            when = "once its stage has another replica, and the step or round under way has ended"
            console.print(f"{name} is still needed. It leaves {when}.")
    return 1 if remaining else 0


def _has_left(actor: Any) -> bool:
    import ray

    try:
        return str(ray.get(actor.status.remote(), timeout=10.0).phase) == "left"
    except ray.exceptions.RayActorError, ray.exceptions.ActorUnschedulableError:
        return True
    except ray.exceptions.GetTimeoutError:
        return False
