"""Compares the plan of four labs with their steps as real processes, over real connections with shaped lines.

The processes have the product's runtime, protocol and transport. Their shards compute nothing, and wait for as long as
the plan says that a pass takes. So this tests the plan's pipeline, lines and votes, and not its speed of a card. It
needs root.
"""

from __future__ import annotations

import argparse
import json
import os
import pickle
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import yaml

from actors.steps.shared.shard_jobs import JobKind
from actors.transport.security.identity import Identity, Owner
from benchmarks.labs.predicted import CASES
from benchmarks.open.sockets.member import START, Start, Zeros
from benchmarks.open.sockets.paced_shards import Pace
from benchmarks.open.sockets.real_run import POLL_S, RealRun
from benchmarks.testbed.cpu_usage import CpuUsage
from benchmarks.testbed.netlab.homes import PORT, ControlledProcess
from benchmarks.testbed.netlab.lab import lab, unavailable
from benchmarks.testbed.netlab.router import SiteConfig
from orchestrator.config.loading import given_keys, load
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.forecasts import PlannedLayout
from orchestrator.planning.planner import make_plan
from orchestrator.run.participants.specs import initial_specs

CONFIG = str(CASES / "sockets.yaml")
LABS = 4
ROUND_TRIP_MS = 20.0
TIMED_STEPS = 4
"""They follow the first one, in which connections are new."""
LIMIT_S = 300.0


@dataclass(frozen=True)
class Case:
    """Four equal labs."""

    mbps: float
    """Each lab's line, in both directions."""
    tflops: float

    def planned(self, folder: Path) -> PlannedLayout:
        """Return the row of the config in what `tessera plan` prints for these labs."""
        line = {"up_mbps": self.mbps, "down_mbps": self.mbps, "round_trip_ms": ROUND_TRIP_MS}
        site = {"name": "lab", "count": LABS, **line, "machines": [{"tflops": self.tflops, "device": "gpu"}]}
        participants = folder / "participants.yml"
        participants.write_text(yaml.safe_dump({"sites": [site]}))
        plan = make_plan(load(CONFIG, []), str(participants), 0, [], given_keys(CONFIG, []))
        assert plan.configured is not None
        return plan.configured


BOUND_BY = {"line": Case(mbps=10.0, tflops=0.05), "cards": Case(mbps=25.0, tflops=0.017)}
"""In the second case the lines are about half busy, as they are in the plan of labs.yaml."""


def write_starts(config: RunConfig, planned: PlannedLayout, sites: Sequence[SiteConfig], folder: Path) -> list[Start]:
    """Give each lab a folder with its certificate and its `Start`."""
    owner = Owner.create(folder / "owner")
    step = planned.step
    contacts = tuple(f"{site.address}:{PORT}" for site in sites)
    tokens = Zeros(config.data.fingerprint, (config.train.microbatch_size, config.train.seq_len + 1))
    forward = step.schedule.cost(JobKind.FORWARD)
    paces = tuple(
        Pace(forward * replica.microbatch_s, (1 - forward) * replica.microbatch_s, 0.0, 0.0, step.update_s)
        for replica in step.replicas
    )
    starts = []
    for spec, site in zip(initial_specs(config), sites, strict=True):
        identity = Identity.load_or_create(folder / spec.name)
        identity.install(owner.issue(identity.public_key, spec.name, config.run_id), owner.ca_pem)
        own = replace(spec, folder=str(identity.folder), tokens=tokens)
        starts.append(Start(own, site.address, PORT, contacts, paces))
        (identity.folder / START).write_bytes(pickle.dumps(starts[-1]))
    return starts


def _await_steps(processes: Sequence[ControlledProcess], count: int) -> list[dict[str, Any]]:
    deadline = time.monotonic() + LIMIT_S
    while len(steps := [event for event in list(processes[0].events) if event["event"] == "step"]) < count:
        if any(process.has_ended for process in processes) or time.monotonic() > deadline:
            raise RuntimeError(f"The labs have committed only {len(steps)} of {count} steps.")
        time.sleep(POLL_S)
    return steps[:count]


def _report_warnings(processes: Sequence[ControlledProcess]) -> None:
    for process in processes:
        for event in list(process.events):
            if event.get("severity") in ("warning", "error"):
                sys.stderr.write(f"  {event['sentence']}\n")


def compare(name: str, case: Case, folder: Path) -> dict[str, float]:
    """Run a case. Return its error, that of a plan without lines as a control, and how busy everything was."""
    planned = case.planned(folder)
    without_lines = replace(case, mbps=0.0).planned(folder)
    delay_ms = ROUND_TRIP_MS / 4  # a packet has the delays of both sites
    sites = [
        SiteConfig(f"lab{number}", f"tsl{os.getpid()}-{number}", f"198.51.100.{number}", case.mbps, case.mbps, delay_ms)
        for number in range(1, LABS + 1)
    ]
    starts = write_starts(load(CONFIG, []), planned, sites, folder)
    log = folder / "router.jsonl"
    with lab(*sites, log=log), ExitStack() as stack:
        processes = []
        for start, site in zip(starts, sites, strict=True):
            processes.append(ControlledProcess(site, "-m", "benchmarks.open.sockets.member", start.spec.folder))
            stack.callback(processes[-1].close)
        stack.callback(_report_warnings, processes)
        for process in processes:
            process.wait("listening")
        for process in processes:
            process.do("start")
        _await_steps(processes, 1)
        with CpuUsage() as usage:
            first, *timed = _await_steps(processes, 1 + TIMED_STEPS)
    began = first["committed_at"]
    ended = timed[-1]["committed_at"]
    real_s = (ended - began) / TIMED_STEPS
    router_log = [(entry["t"], entry["busy_s"]) for entry in map(json.loads, log.read_text().splitlines())]
    line_loads = RealRun([], router_log).line_loads(began, ended)
    computed_s = [sum(step["computed_s"][start.spec.name] for step in timed) for start in starts]
    sys.stderr.write(
        f"Bound by the {name}: a step takes {real_s:.2f} s, and {planned.forecast.seconds:.2f} s by plan.\n"
    )
    return {
        f"labs_plan_error_{name}": abs(planned.forecast.seconds / real_s - 1),
        f"labs_plan_error_without_lines_{name}": abs(without_lines.forecast.seconds / real_s - 1),
        f"labs_line_load_{name}": max(map(max, line_loads.values())),
        f"labs_card_load_{name}": max(computed_s) / (ended - began),
        f"cpu_busy_share_{name}": usage.busy_share,
    }


def measure(folder: Path, _: argparse.Namespace) -> dict[str, float]:
    """Return the larger error of the two cases, and the figures of each."""
    if why := unavailable():
        raise SystemExit(f"The comparison with real connections {why}.")
    figures: dict[str, float] = {}
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that namespaces are removed then, too
    try:
        for name, case in BOUND_BY.items():
            (folder / name).mkdir()
            figures |= compare(name, case, folder / name)
    finally:
        signal.signal(signal.SIGTERM, before)
    return {"labs_plan_error": max(figures[f"labs_plan_error_{name}"] for name in BOUND_BY)} | figures
