"""The disks of a Ray cluster, on which the functions of `node_folders.py` are called. Any of them may be dead.

A `Disk` runs a function where its files are: in this process, in a participant's actor, or as a Ray task on a node. So
the code that copies checkpoints treats all three alike.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, wait
from dataclasses import dataclass
from typing import Any, Protocol

import ray
from ray.util import list_named_actors
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.interface.spec import NAMESPACE

ANSWER_S = 60.0
"""The time that a node has for a listing, or for one file of about 16 MB. A task first has to start its process."""
FAILURES = (ray.exceptions.RayError, OSError)
"""What a call to a node raises, also if it takes too long."""


class Disk(Protocol):
    """The disk of one node."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any) -> Future[Any]:
        """Begin to call a function there."""


class OwnDisk:
    """The disk of this process."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any) -> Future[Any]:
        """Call a function at once."""
        future: Future[Any] = Future()
        try:
            future.set_result(function(*arguments))
        except OSError as error:
            future.set_exception(error)
        return future


@dataclass(frozen=True)
class ParticipantDisk:
    """The disk of a participant that lives. Its calls need no further process."""

    actor: Any

    def submit(self, function: Callable[..., Any], /, *arguments: Any) -> Future[Any]:
        """Begin a call of its MeshActor."""
        future: Future[Any] = self.actor.on_disk.remote(function, *arguments).future()
        return future


def _call(function: Callable[..., Any], *arguments: Any) -> Any:
    return function(*arguments)


_on_disk = ray.remote(num_cpus=0, max_retries=0)(_call)


@dataclass(frozen=True)
class NodeDisk:
    """The disk of a node, with or without participants."""

    node: str

    def submit(self, function: Callable[..., Any], /, *arguments: Any) -> Future[Any]:
        """Begin a task there."""
        task: Any = _on_disk.options(scheduling_strategy=NodeAffinitySchedulingStrategy(self.node, soft=False))
        future: Future[Any] = task.remote(function, *arguments).future()
        return future


def live_nodes() -> list[NodeDisk]:
    """Return the disks of the nodes that Ray takes for alive."""
    return [NodeDisk(node["NodeID"]) for node in ray.nodes() if node["Alive"]]


def participant_actors(run_id: str) -> list[str]:
    """Return the names of the MeshActors that a run has on this cluster."""
    names = (actor["name"] for actor in list_named_actors(all_namespaces=True) if actor["namespace"] == NAMESPACE)
    return sorted(name for name in names if name.startswith(f"tessera/{run_id}/") and name.count("/") == 3)


def results[Key](calls: Mapping[Key, Future[Any]], timeout_s: float = ANSWER_S) -> dict[Key, Any]:
    """Return the results of the calls that succeed in time."""
    wait(calls.values(), timeout_s)
    succeeded = {}
    for key, call in calls.items():
        with contextlib.suppress(*FAILURES):
            succeeded[key] = call.result(0)
    return succeeded


def ask_all(disks: Iterable[Disk], function: Callable[..., Any], *arguments: Any) -> dict[Disk, Any]:
    """Call a function on several disks at the same time, and return the results that come in time."""
    return results({disk: disk.submit(function, *arguments) for disk in disks})
