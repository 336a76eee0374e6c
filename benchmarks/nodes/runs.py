"""Runs a contender on a cluster of its own, and lets its nodes come and go."""

from __future__ import annotations

import contextlib
import json
import math
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from enum import StrEnum
from functools import partial
from pathlib import Path

import psutil

from benchmarks.nodes import workload
from benchmarks.nodes.stretch import REPLAY_S, Stretch
from benchmarks.nodes.timeline import AVERAGED_STEPS, SETTLING_STEPS, Event, EventKind, Step, Timeline
from benchmarks.nodes.torchft_environment import torchft_python
from benchmarks.nodes.workload import GROUP_NODES, MAX_NODES, MIN_NODES, Setup, Training
from benchmarks.testbed.cpu_usage import CpuUsage
from benchmarks.testbed.nodes import Node, RayNodes, ray_nodes

RUN_ID = "run"
POLL_S = 0.01
WAIT_S = 150.0
"""A contender that needs longer for a start or a recovery has failed."""
REFERENCE_S = 900.0
"""Its speed is not measured, so it may run beside other work."""
WARNING_S = 30.0
"""The time from a warning to the node's end. It is the shortest of the large clouds, and Kubernetes' default."""
FIRST_STEPS = 2
"""All nodes make this many steps before a scenario begins."""
TRAINING_ACTORS = ("ray::MeshActor", "ray::ShardActor", "ray::RayTrainWorker")
"""The titles that Ray gives to the processes that train."""


class Contender(StrEnum):
    """Who trains."""

    TESSERA = "tessera"
    RAY_TRAIN = "ray_train"
    RAY_TRAIN_EVERY_STEP = "ray_train_every_step"
    """With a checkpoint after every step."""
    TORCHFT = "torchft"


def tessera_settings(training: Training, stages: int = 1) -> list[str]:
    """Return the settings that a run shares with its reference."""
    return [
        f"model.hidden_size={training.hidden_size}",
        f"model.num_layers={training.layers}",
        f"model.num_heads={training.heads}",
        f"model.num_kv_heads={training.heads}",
        f"model.intermediate_size={2 * training.hidden_size}",
        f"train.num_microbatches={training.microbatches}",
        f"train.microbatch_size={training.microbatch_size}",
        f"train.seq_len={training.seq_len}",
        f"train.steps={training.steps}",
        "train.validate_every=0",
        f"layout.stages={stages}",
        "layout.max_model_share=1.0",
        "codec.name=dense",
        "telemetry.wandb=disabled",
        "telemetry.progress=lines",
        f"run_id={RUN_ID}",
    ]


def _arguments(contender: Contender, training: Training, address: str, folder: Path, setup: Setup) -> list[str]:
    """Return the arguments of Python for a contender's driver."""
    if contender != Contender.TESSERA:
        modes = {Contender.RAY_TRAIN: setup.checkpoint_interval, Contender.RAY_TRAIN_EVERY_STEP: 1}
        mode = str(modes.get(contender, "torchft"))
        work = [json.dumps(asdict(training)), str(setup.min_nodes), str(setup.max_nodes)]
        return ["-m", "benchmarks.nodes.ray_train", address, str(folder / RUN_ID), mode, *work]
    settings = [
        f"ray.address={address}",
        "ray.cpus_per_shard=1",
        f"layout.replicas={setup.min_nodes // setup.stages}",
        f"layout.max_replicas={math.ceil(setup.max_nodes / setup.stages)}",
        "mesh.profile=lan",
        "emulate.allow=true",
        f"emulate.tokens_per_s={setup.stages * training.microbatch_size * training.seq_len / training.microbatch_s}",
        f"checkpoint.url={folder / 'kept'}",
        f"telemetry.output={folder}",
    ]
    if not setup.checks_work:
        settings.append("consensus.check_share=0")
    if not training.saves:
        settings += [f"checkpoint.interval={training.steps}", "train.local_snapshot_interval=0"]
    elif setup.checkpoint_interval:
        settings.append(f"checkpoint.interval={setup.checkpoint_interval}")
    return ["-m", "orchestrator", "train", *tessera_settings(training, setup.stages), *settings]


def _parse_step(line: str) -> Step:
    record = json.loads(line)
    workers = record.get("workers") or sum(bool(microbatches) for microbatches in record["counted"].values())
    stages = len(set(record.get("stages", {}).values())) or 1
    return Step(record["time"], record["step"], workers, record.get("loss"), stages)


def _training_processes(node: Node) -> set[int]:
    found = set()
    with contextlib.suppress(psutil.NoSuchProcess):
        for process in node.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                if " ".join(process.cmdline()).startswith(TRAINING_ACTORS):
                    found.add(process.pid)
    return found


class Run:
    """A contender at work. All times are by `time.time`."""

    def __init__(self, cluster: RayNodes, driver: subprocess.Popen[bytes], folder: Path) -> None:
        self.cluster = cluster
        self.steps: list[Step] = []
        self.events: list[Event] = []
        self.began = 0.0
        """When the measurement began."""
        self.survivor_restarts: int | None = None
        """None until a process that trains has been found."""
        self._processes: dict[Node, set[int]] = {}
        self._starting: list[Node] = []
        self._driver = driver
        self._folder = folder
        self._bytes_read = 0

    @property
    def driver_pid(self) -> int:
        """The process id of the contender's driver."""
        return self._driver.pid

    def note(self, kind: EventKind) -> None:
        """Record that an event happens now."""
        self.events.append(Event(time.time(), kind))

    def lose(self, node: Node, kind: EventKind) -> None:
        """Kill or freeze a node."""
        self.note(kind)
        if kind == EventKind.FREEZE:
            node.freeze()
        else:
            node.kill()
        self.count_restarts()

    def kill_at_once(self, nodes: Sequence[Node]) -> None:
        """Kill several nodes. None of them sees another's end."""
        now = time.time()
        self.events += [Event(now, EventKind.KILL)] * len(nodes)
        for node in nodes:
            node.freeze()
        for node in nodes:
            node.kill()
        self.count_restarts()

    def count_restarts(self) -> None:
        """Count the living nodes on which a process that trained at the last call has ended."""
        processes = {node: _training_processes(node) for node in self.cluster.nodes}
        restarts = sum(bool(self._processes.get(node, set()) - pids) for node, pids in processes.items())
        if self.survivor_restarts is not None or any(processes.values()):
            self.survivor_restarts = (self.survivor_restarts or 0) + restarts
        self._processes = processes

    def launch_node(self) -> Node:
        """Start a node. A later wait notes when it has joined."""
        self.note(EventKind.LAUNCH)
        self._starting.append(self.cluster.add(resources=workload.WORKER_NODE, wait=False))
        return self._starting[-1]

    def has_joined(self, nodes: Sequence[Node]) -> bool:
        """Return whether the arrivals of these nodes are noted."""
        return not any(node in self._starting for node in nodes)

    def add_node(self) -> None:
        """Start a node, and return when it has joined Ray's cluster."""
        self.count_restarts()
        self.note(EventKind.LAUNCH)
        self.cluster.add(resources=workload.WORKER_NODE)
        self.note(EventKind.JOIN)

    def wait(self, condition: Callable[[], bool], what: str, timeout_s: float = WAIT_S) -> None:
        """Follow the journal until a condition holds. Raises SystemExit if the contender has ended or hangs."""
        deadline = time.monotonic() + timeout_s
        self._read_journal()
        while not condition():
            if self._driver.poll() is not None or time.monotonic() > deadline:
                output = (self._folder / "driver.log").read_text()[-3000:]
                raise SystemExit(f"{output}\nThe run has ended or hangs before {what}. Its logs are in {self._folder}.")
            time.sleep(POLL_S)
            self._note_arrivals()
            self._read_journal()

    def wait_until(self, moment: float) -> None:
        """Follow the journal until a time."""
        self.wait(lambda: time.time() >= moment, "the next event", math.inf)

    def wait_for_new_steps(self, count: int, workers: int) -> None:
        """Return when this many workers have made `count` further new steps."""
        self._read_journal()
        newest = max((step.number for step in self.steps), default=-1)

        def are_done() -> bool:
            return (
                len({step.number for step in self.steps if step.number > newest and step.workers == workers}) >= count
            )

        self.wait(are_done, f"{count} steps of {workers} workers")

    def _note_arrivals(self) -> None:
        for node in list(self._starting):
            if node.has_started or not node.is_running:
                node.wait_until_started()  # raises if it has failed
                self._starting.remove(node)
                self.note(EventKind.JOIN)

    def _read_journal(self) -> None:
        with contextlib.suppress(FileNotFoundError), (self._folder / RUN_ID / "metrics.jsonl").open("rb") as journal:
            journal.seek(self._bytes_read)
            for line in journal:
                if not line.endswith(b"\n"):  # it is being written, and its rest would come as a line of its own
                    break
                self._bytes_read += len(line)
                self.steps.append(_parse_step(line.decode()))


@contextlib.contextmanager
def _started(
    contender: Contender, training: Training, folder: Path, nodes: int, variables: Mapping[str, str], setup: Setup
) -> Iterator[Run]:
    (folder / RUN_ID).mkdir(parents=True)
    # By default, Ray's workers have niceness 15, and would wait for all else on this machine.
    variables = {"RAY_worker_niceness": "0", "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", **variables}
    head_cpus = 1 if contender == Contender.TORCHFT else 0  # Ray cannot place the lighthouse on a head without a CPU
    python = torchft_python() if contender == Contender.TORCHFT else sys.executable
    private = [] if setup.shares_folder else [folder / RUN_ID, folder / "kept"]
    with (
        ray_nodes(
            folder / "cluster", private=private, variables=variables, head_cpus=head_cpus, python=python
        ) as cluster,
        (folder / "driver.log").open("wb") as log,
    ):
        for node in [cluster.add(resources=workload.WORKER_NODE, wait=False) for _ in range(nodes)]:
            node.wait_until_started()
        command = [python, *_arguments(contender, training, cluster.address, folder, setup)]
        with subprocess.Popen(command, stdout=log, stderr=log, cwd=folder, env=cluster.environment) as driver:
            try:
                yield Run(cluster, driver, folder)
            finally:
                driver.kill()


def measure(
    contender: Contender,
    training: Training,
    scenario: Callable[[Run], None],
    folder: Path,
    nodes: int,
    variables: Mapping[str, str],
    setup: Setup | None = None,
) -> Timeline:
    """Start a contender on this many nodes, play a scenario once all of them work, and return what happened.

    By default it has one stage, and grows no further.
    """
    setup = setup or Setup(min_nodes=min(MIN_NODES, nodes), max_nodes=nodes)
    with _started(contender, training, folder, nodes, variables, setup) as run:
        run.wait_for_new_steps(FIRST_STEPS, nodes)
        run.began = run.steps[-1].time
        run.count_restarts()
        with CpuUsage() as usage:
            scenario(run)
        seconds = time.time() - run.began
        run.count_restarts()
    steps = [replace(step, time=step.time - run.began) for step in run.steps]
    events = [replace(event, time=event.time - run.began) for event in run.events]
    return Timeline(
        steps,
        events,
        seconds,
        usage.busy_share,
        first_nodes=nodes,
        max_nodes=setup.max_nodes,
        stages=setup.stages if contender == Contender.TESSERA else 1,
        survivor_restarts=run.survivor_restarts,
    )


def _wait_for_position(run: Run, positions: list[int], losses_left: int) -> None:
    """Return as a step begins whose distance from a checkpoint is among `positions`, and take that one off."""

    def steps_after_checkpoint() -> int:
        return (run.steps[-1].number + 1) % workload.CHECKPOINT_INTERVAL

    if not positions:
        positions += workload.STEPS_AFTER_CHECKPOINT[:losses_left]
    run.wait(lambda: steps_after_checkpoint() in positions, "the step of a loss")
    positions.remove(steps_after_checkpoint())


def single_losses(run: Run, kind: EventKind, count: int) -> None:
    """Lose the oldest node at the beginning of a step, and add one when the run has recovered; `count` times."""
    positions: list[int] = []
    for index in range(count):
        if index:
            run.add_node()
            run.wait_for_new_steps(SETTLING_STEPS, MAX_NODES)
        run.wait_for_new_steps(1, MAX_NODES)
        _wait_for_position(run, positions, count - index)
        victim = run.cluster.nodes[0]
        run.lose(victim, kind)
        is_last = index == count - 1
        run.wait_for_new_steps(1 if is_last else AVERAGED_STEPS + 1, MIN_NODES)
        victim.kill()


def majority_losses(run: Run, count: int) -> None:
    """Kill the three oldest of five nodes at the beginning of a step, and add three after the next; `count` times."""
    positions: list[int] = []
    for index in range(count):
        for _ in range(GROUP_NODES - len(run.cluster.nodes)):
            run.launch_node()
        run.wait_for_new_steps(SETTLING_STEPS, GROUP_NODES)
        _wait_for_position(run, positions, count - index)
        run.kill_at_once(run.cluster.nodes[:-MIN_NODES])
        run.wait_for_new_steps(1, MIN_NODES)
        run.count_restarts()


def losses_with_spare(run: Run, count: int) -> None:
    """Add a spare node, and kill the oldest one at the beginning of a step; `count` times.

    The first loss comes after the first checkpoint, as nearly all of a real run do.
    """
    positions: list[int] = []
    for index in range(count):
        run.add_node()
        run.wait(lambda: run.steps[-1].number >= workload.CHECKPOINT_INTERVAL - 1, "the first checkpoint")
        run.wait_for_new_steps(1, MAX_NODES)
        _wait_for_position(run, positions, count - index)
        run.lose(run.cluster.nodes[0], EventKind.KILL)
        run.wait_for_new_steps(SETTLING_STEPS, MAX_NODES)


def replay(run: Run, stretch: Stretch, seconds: float = REPLAY_S) -> None:
    """Lose and add nodes as in a trace, without warnings, whatever the contender is doing."""
    nodes = dict(zip(stretch.first_nodes, run.cluster.nodes, strict=True))
    for second, lines in stretch.schedule(seconds):
        run.wait_until(run.began + second)
        victims = [nodes.pop(line.node) for line in lines if not line.add]
        run.wait(partial(run.has_joined, victims), "the arrival of a node that is to die")
        run.count_restarts()  # also those of the victims
        run.kill_at_once(victims)
        nodes |= {line.node: run.launch_node() for line in lines if line.add}
    run.wait_until(run.began + seconds)


def churn(run: Run, seed: int) -> None:
    """Lose and add nodes at drawn times, whatever the contender is doing."""
    for event in workload.draw_churn(seed):
        run.wait_until(run.began + event.second)
        if event.victim is None:
            run.add_node()
        else:
            run.lose(run.cluster.nodes[event.victim], EventKind.KILL)
    run.wait_until(run.began + workload.CHURN_S)


def warnings(run: Run) -> None:
    """Take the node of a run's only replica after `ray drain-node`, and the next one after SIGTERM."""
    for kind in (EventKind.DRAIN, EventKind.TERMINATE):
        (victim,) = run.cluster.nodes
        run.add_node()
        run.note(kind)
        deadline = time.time() + WARNING_S
        if kind == EventKind.DRAIN:
            victim.drain(WARNING_S)
        else:
            victim.terminate()
        run.wait(lambda: not victim.is_running or time.time() > deadline, "the node's end")  # noqa: B023
        victim.kill()
        run.wait_for_new_steps(2, 1)


def reference(training: Training, folder: Path) -> Timeline:
    """Return the steps of `tessera reference`, which trains in one process."""
    settings = [*tessera_settings(training), f"telemetry.output={folder}"]
    command = [sys.executable, "-m", "orchestrator", "reference", *settings]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=REFERENCE_S)
    if done.returncode:
        raise SystemExit(f"`tessera reference` has failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    lines = (folder / f"{RUN_ID}-reference" / "metrics.jsonl").read_text().splitlines()
    return Timeline([Step(0.0, record["step"], 1, record["loss"]) for record in map(json.loads, lines)])
