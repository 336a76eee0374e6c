"""Starts, finds, awaits and ends the `CheckpointMirror` of a launch. The process has to be connected to Ray.

The *mirror* (`actor.py`) copies checkpoints from the nodes' disks to the driver's folder. Each launch, which is one
start of all participants, has its own, and finds it by the name in `checkpoint.copies`.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import Any, cast

import ray
from ray.util import list_named_actors
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.interface.spec import NAMESPACE
from actors.keeping.driver_folder import mirror_name
from actors.participant.storage.node_folders import run_of
from checkpoint.config import CheckpointConfig
from orchestrator.run.mirror.actor import CheckpointMirror
from orchestrator.run.participants.calls import answers_in_time
from orchestrator.telemetry.format.text import size

STALLED_S = 300.0
"""A wait for the mirror ends if no file has arrived for this long."""
LINE_INTERVAL_S = 15.0
LOOK_S = 1.0
END_S = 5.0


def start_mirror(rules: CheckpointConfig) -> Any:
    """Create the actor on this process's node, without waiting for it."""
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    options = cast(Any, CheckpointMirror).options(
        name=mirror_name(rules.copies), namespace=NAMESPACE, lifetime="detached", scheduling_strategy=here
    )
    return options.remote(rules)


def find_mirror(copies: str) -> Any:
    """Return the actor of a `checkpoint.copies`; None if it has ended."""
    with contextlib.suppress(ValueError):
        return ray.get_actor(mirror_name(copies), namespace=NAMESPACE)
    return None


def mirrored_launches(run_id: str) -> list[str]:
    """Return the `checkpoint.copies` of a run's launches whose mirrors live."""
    if not ray.is_initialized():  # otherwise the next call would start a Ray cluster
        return []
    prefix = mirror_name("")
    names = (actor["name"] for actor in list_named_actors(all_namespaces=True) if actor["name"].startswith(prefix))
    return [copies for name in names if run_of(copies := name.removeprefix(prefix)) == run_id]


def end_mirror(copies: str) -> None:
    """Kill the actor, if there is one. A checkpoint that it was copying can be completed by anybody."""
    if (mirror := find_mirror(copies)) is None:
        return
    ray.kill(mirror, no_restart=True)
    answers_in_time([mirror.progress.remote()], END_S)  # it fails once the process has gone


class CopyLines:
    """Tells the user of a copy that takes long. It is called with the size of each file that has arrived."""

    def __init__(self, url: str, notify: Callable[[str], None]) -> None:
        self._url = url
        self._notify = notify
        self._bytes = 0
        self._told_at = time.monotonic()

    def __call__(self, count: int) -> None:
        """Add `count` bytes, and report the total at most every `LINE_INTERVAL_S`."""
        self._bytes += count
        if time.monotonic() - self._told_at > LINE_INTERVAL_S:
            self._told_at = time.monotonic()
            self._notify(f"Copying checkpoints from the nodes to {self._url}: {size(self._bytes)} so far.")


def wait_for_mirror(rules: CheckpointConfig, notify: Callable[[str], None]) -> None:
    """Wait until the driver's folder has the checkpoints of the living participants, for as long as files arrive."""
    if (mirror := find_mirror(rules.copies)) is None:
        return
    lines = CopyLines(rules.url, notify)
    call = mirror.catch_up.remote()
    copied: int | None = None
    moved_at = time.monotonic()
    while not ray.wait([call], timeout=LOOK_S)[0] and time.monotonic() - moved_at < STALLED_S:
        for progress in answers_in_time([mirror.progress.remote()], LOOK_S):
            if progress.copied_bytes != copied:
                lines(0 if copied is None else max(0, progress.copied_bytes - copied))
                copied = progress.copied_bytes
                moved_at = time.monotonic()
