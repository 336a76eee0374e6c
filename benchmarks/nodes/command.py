"""What a run loses when Ray nodes come and go, beside Ray Train. benchmarks/studies/nodes.md has the method."""

from __future__ import annotations

import argparse
import shutil
import tempfile
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.progress import Progress, TimeElapsedColumn

from benchmarks.nodes import leaks, runs, workload
from benchmarks.nodes.event_costs import cost_table
from benchmarks.nodes.figures import TRACE_PREFIX, churn_part, figures_of, traces_among
from benchmarks.nodes.runs import Contender, Run
from benchmarks.nodes.stretch import REPLAY_S, STORED, read_stretch
from benchmarks.nodes.timeline import EventKind, Timeline
from benchmarks.nodes.workload import GROUP_NODES, MAX_NODES, STAGED_TRAINING, Setup, Training

START_S = 20
"""About how long a cluster and a contender need to start."""


@dataclass(frozen=True)
class Part:
    """One run on a cluster of its own."""

    measure: Callable[[Path], Timeline]
    """Gets a folder for the logs."""
    seconds: float
    """About how long it takes, for the progress bar."""


def options(command: argparse.ArgumentParser) -> None:
    """Add this benchmark's options."""
    command.add_argument("--only", nargs="+", default=["*"], metavar="PART", help="names, or patterns like '*_churn*'")
    command.add_argument("--list", action="store_true", help="measure nothing, and list the parts with their minutes")
    command.add_argument("--folder", type=Path, help="keep each part's result here, and add those that it has already")
    command.add_argument("--stored", action="store_true", help="measure nothing, and show the results in --folder")
    command.add_argument("--costs", action="store_true", help="show what each event has cost in the parts of --only")
    command.add_argument("--plot", type=Path, metavar="FILE", help="draw the runs under churn and under the traces")
    command.add_argument("--seed", type=int, default=0, help="the first of three that draw the churn's events")
    command.add_argument(
        "--trace",
        nargs="+",
        type=Path,
        default=sorted(STORED.glob("*.csv")),
        metavar="FILE",
        help=f"replay these instead, as the parts {TRACE_PREFIX}NAME; lines are milliseconds,add|remove,node",
    )
    command.add_argument("--default-health-checks", action="store_true", help="leave Ray's health checks as they are")
    command.add_argument("--logs", type=Path, metavar="FOLDER", help="keep the logs of the runs and of Ray here")


def _parts(given: argparse.Namespace) -> dict[str, Part]:
    """Return all parts by name, in the order in which they run."""
    variables = {} if given.default_health_checks else workload.FAST_HEALTH_CHECKS

    def part(
        contender: Contender,
        scenario: Callable[[Run], None],
        seconds: float,
        nodes: int = MAX_NODES,
        setup: Setup | None = None,
        variables: Mapping[str, str] = variables,
    ) -> Part:
        training = STAGED_TRAINING if setup and setup.stages > 1 else Training()
        measure = partial(runs.measure, contender, training, scenario, nodes=nodes, variables=variables, setup=setup)
        return Part(measure, START_S + seconds)

    kills = partial(runs.single_losses, kind=EventKind.KILL, count=given.repeats)
    # The control needs longest for these.
    freezes = partial(runs.single_losses, kind=EventKind.FREEZE, count=max(2, given.repeats - 1))
    majorities = partial(runs.majority_losses, count=given.repeats)
    with_spare = partial(runs.losses_with_spare, count=given.repeats)
    parts = {
        "tessera_kill": part(Contender.TESSERA, kills, 60),
        "ray_train_kill": part(Contender.RAY_TRAIN, kills, 150),
        "torchft_kill": part(Contender.TORCHFT, kills, 50),
        "tessera_freeze": part(Contender.TESSERA, freezes, 40),
        "ray_train_freeze": part(Contender.RAY_TRAIN, freezes, 110),
        "tessera_majority": part(Contender.TESSERA, majorities, 55, GROUP_NODES, workload.MAJORITY),
        "ray_train_majority": part(Contender.RAY_TRAIN, majorities, 150, GROUP_NODES, workload.MAJORITY),
        "tessera_only_replica": part(Contender.TESSERA, with_spare, 65, setup=workload.ONLY_REPLICA),
        "ray_train_only_replica": part(Contender.RAY_TRAIN, with_spare, 90, setup=workload.ONLY_REPLICA),
    }
    for index in range(workload.CHURN_SEEDS):
        churn = partial(runs.churn, seed=given.seed + index)
        # Ray Train is so far behind that one seed shows it.
        for contender in (Contender.TESSERA, Contender.TORCHFT) if index else Contender:
            parts[churn_part(contender, index)] = part(contender, churn, workload.CHURN_S)
    for path in given.trace:
        if (name := TRACE_PREFIX + path.stem) in parts:
            raise SystemExit(f"Two traces have the name {path.stem}. Rename one.")
        stretch = read_stretch(path)
        # No control needs quick health checks here, so Ray has the defaults that a user has.
        replay = partial(runs.replay, stretch=stretch)
        parts[name] = part(Contender.TESSERA, replay, REPLAY_S, len(stretch.first_nodes), workload.TRACE, variables={})
    parts["tessera_drain"] = part(Contender.TESSERA, runs.warnings, 55, nodes=1)
    parts["replacements"] = Part(partial(leaks.measure, variables=variables), leaks.REPLACEMENTS * leaks.REPLACEMENT_S)
    parts["reference"] = Part(partial(runs.reference, Training()), 25)
    parts["reference_staged"] = Part(partial(runs.reference, STAGED_TRAINING), 45)
    return parts


def _matching(names: Sequence[str], patterns: Sequence[str]) -> list[str]:
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise SystemExit(f"No part matches {pattern}. The parts are {', '.join(names)}.")
    return [name for name in names if any(fnmatchcase(name, pattern) for pattern in patterns)]


def _stored_results(folder: Path | None, names: list[str], conditions: dict[str, float]) -> dict[str, Timeline]:
    if folder is None:
        return {}
    parts = {name: Timeline.load(path) for name in names if (path := folder / f"{name}.json").exists()}
    for name, part in parts.items():
        if part.conditions != conditions:
            raise SystemExit(f"{folder} has {name} with {part.conditions}, not {conditions}. Choose another --folder.")
    return parts


def _measure(parts: Mapping[str, Part], given: argparse.Namespace, conditions: dict[str, float]) -> dict[str, Timeline]:
    """Return the results of the parts that succeed, and store each at once."""
    results = {}
    for folder in filter(None, (given.logs, given.folder)):
        folder.mkdir(parents=True, exist_ok=True)
    with Progress(*Progress.get_default_columns()[:-1], TimeElapsedColumn(), refresh_per_second=1) as progress:
        task = progress.add_task("", total=sum(part.seconds for part in parts.values()))
        for name, part in parts.items():
            progress.update(task, description=name)
            logs = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=given.logs)).resolve()
            try:
                results[name] = part.measure(logs)
            except Exception, SystemExit:  # whatever it was, the other parts have clusters of their own
                progress.console.out(f"{traceback.format_exc()}{name} has failed. Its logs are in {logs}.")
                if given.folder:  # an earlier result would pass for this run's
                    (given.folder / f"{name}.json").unlink(missing_ok=True)
            else:
                results[name].conditions = conditions
                if given.folder:
                    results[name].save(given.folder / f"{name}.json")
                if not given.logs:
                    shutil.rmtree(logs)
            progress.advance(task, part.seconds)
    return results


def run(given: argparse.Namespace) -> dict[str, float]:
    """Measure the chosen parts, and return the figures of these and of the stored ones."""
    if given.repeats < 2:
        raise SystemExit("--repeats must be at least 2, because joins are measured between the losses.")
    parts = _parts(given)
    named = _matching(list(parts), given.only)
    if given.list:
        minutes = {name: parts[name].seconds / 60 for name in named}
        return minutes | {"all": sum(minutes.values())}
    chosen = {} if given.stored else {name: parts[name] for name in named}
    conditions = {"seed": given.seed, "default_health_checks": given.default_health_checks}
    reused = _stored_results(given.folder, [name for name in parts if name not in chosen], conditions)
    if not chosen and not reused:
        raise SystemExit("--stored needs a --folder with results.")
    measured = _measure(chosen, given, conditions) if chosen else {}
    results = reused | measured
    if given.costs:
        for name in named:
            if name in results and results[name].events:
                Console().print(cost_table(name, results[name]))
    if given.plot:
        from benchmarks.nodes.picture import draw  # imports matplotlib

        under_churn = {
            contender: results[name] for contender in Contender if (name := churn_part(contender)) in results
        }
        draw(under_churn, traces_among(results), given.plot)
    return figures_of(results) | {
        "results_measured": len(measured),
        "results_reused": len(reused),
        "results_failed": len(chosen) - len(measured),
    }
