"""Whether the driver and a survivor grow while the node beside the survivor is replaced again and again."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from benchmarks.nodes import runs
from benchmarks.nodes.runs import Contender, Run
from benchmarks.nodes.timeline import EventKind, Timeline
from benchmarks.nodes.workload import Setup, Training
from benchmarks.testbed.nodes import Node

REPLACEMENTS = 30
BASELINE = 3
"""The replacements after which the processes have loaded and started all that one needs."""
REPLACEMENT_S = 10
"""About how long each takes."""
SETTLED_STEPS = 5
"""After these, the links to the lost node are closed, and those to the newcomer have formed."""
ACTORS = {"mesh": "ray::MeshActor", "shard": "ray::ShardActor"}


class QuickTraining(Training):
    """Has five times the steps, so that what grows with each step shows, too."""

    @property
    def microbatch_s(self) -> float:
        """A worker waits after its real work until a microbatch has taken this long."""
        return super().microbatch_s / 5


@dataclass(frozen=True)
class Usage:
    """What one process holds."""

    memory_mb: float
    """Its resident set."""
    files: int
    threads: int

    @classmethod
    def of(cls, process: psutil.Process) -> Usage:
        """Raises NoSuchProcess if it has ended, which a survivor must not."""
        return cls(process.memory_info().rss / 1e6, process.num_fds(), process.num_threads())


def measure(folder: Path, variables: Mapping[str, str], replacements: int = REPLACEMENTS) -> Timeline:
    """Return a run of two replicas, whose `figures` compare the last replacement with the third."""
    usages: list[dict[str, Usage]] = []

    def replace_nodes(run: Run) -> None:
        survivor, victim = run.cluster.nodes
        processes = {"driver": psutil.Process(run.driver_pid), **_actors_on(survivor)}
        for _ in range(replacements):
            run.lose(victim, EventKind.KILL)
            victim = run.launch_node()
            run.wait(lambda: run.has_joined([victim]), "the next node")  # noqa: B023
            run.wait_for_new_steps(SETTLED_STEPS, 2)
            usages.append({name: Usage.of(process) for name, process in processes.items()})
            with (folder / "usage.log").open("a") as log:
                log.write(f"{len(usages)}: step {run.steps[-1].number}, {usages[-1]}\n")

    training = QuickTraining(steps=1_000_000)
    setup = Setup(min_nodes=2, max_nodes=2, checkpoint_interval=50)
    timeline = runs.measure(Contender.TESSERA, training, replace_nodes, folder, 2, variables, setup)
    return replace(timeline, figures=growth(usages[BASELINE - 1], usages[-1]) | {"replacements": replacements})


def _actors_on(node: Node) -> dict[str, psutil.Process]:
    """Raises SystemExit unless the node has one process of each kind."""
    titles = {process: " ".join(process.cmdline()) for process in node.processes()}
    actors = {}
    for name, prefix in ACTORS.items():
        found = [process for process, title in titles.items() if title.startswith(prefix)]
        if len(found) != 1:
            raise SystemExit(f"The survivor's node has {len(found)} processes of {prefix}: {list(titles.values())}")
        actors[name] = found[0]
    return actors


def growth(before: Mapping[str, Usage], after: Mapping[str, Usage]) -> dict[str, float]:
    """Return the largest ratios of any process first, and then what they are made of."""
    figures = {
        "memory_growth": max(after[name].memory_mb / before[name].memory_mb for name in before),
        "open_files_growth": max(after[name].files / before[name].files for name in before),
    }
    for name in before:
        figures[f"{name}_memory_growth"] = after[name].memory_mb / before[name].memory_mb
        figures[f"{name}_open_files_growth"] = after[name].files / before[name].files
        figures[f"{name}_threads_growth"] = after[name].threads / before[name].threads
        figures[f"{name}_memory_mb"] = after[name].memory_mb
        figures[f"{name}_open_files"] = after[name].files
    return figures
