"""Runs a lab and its homes as processes in network namespaces. All of the lab's share one line to the router."""

from __future__ import annotations

import json
import os
import pickle
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, fields, replace
from pathlib import Path

import numpy as np

from actors.interface.spec import ParticipantSpec
from actors.open_run.shard_hooks import is_holder
from actors.transport.emulation.shaping import OVERHEAD
from actors.transport.security.identity import Identity, Owner
from actors.transport.security.vouchers import Voucher
from benchmarks.open.open_run import OpenRun
from benchmarks.open.round_profile import LAB
from benchmarks.open.sockets.member import START, Start, Zeros
from benchmarks.open.sockets.paced_shards import Pace
from benchmarks.open.sockets.rounds import Round
from benchmarks.testbed.netlab.homes import PORT, ControlledProcess
from benchmarks.testbed.netlab.lab import lab
from benchmarks.testbed.netlab.router import SiteConfig
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.run.participants.site_shares import cluster_group
from orchestrator.run.participants.specs import initial_specs, participant_spec

LIMIT_S = 400.0
POLL_S = 0.5


@dataclass(frozen=True)
class RealRun:
    """What a run over real connections has shown."""

    rounds: list[Round]
    router_log: list[tuple[float, dict[str, list[float]]]]
    """A time, and the seconds for which the uplink and the downlink of each site had been busy by then."""

    def line_loads(self, began: float, ended: float) -> dict[str, list[float]]:
        """Return the shares of this time for which the uplink and the downlink of each site were busy."""
        times = [at for at, _ in self.router_log]
        loads: dict[str, list[float]] = {}
        for site in self.router_log[0][1]:
            for busy_s in zip(*(sites[site] for _, sites in self.router_log), strict=True):
                before, after = np.interp((began, ended), times, busy_s)
                loads.setdefault(site, []).append(float(after - before) / (ended - began))
        return loads


def run_with_sockets(run: OpenRun, folder: Path, is_enough: Callable[[list[Round]], bool]) -> RealRun:
    """Run until the committed rounds are enough. Raises RuntimeError if a process ends, or if that takes too long."""
    sites = sites_of(run)
    starts = write_starts(run, sites, folder)
    log = folder / "router.jsonl"
    with lab(*sites.values(), log=log), ExitStack() as stack:
        processes = {}
        for start in starts:
            site = sites.get(start.spec.name, sites[LAB])
            process = ControlledProcess(site, "-m", "benchmarks.open.sockets.member", start.spec.folder)
            stack.callback(process.close)
            processes[start.spec.name] = process
        stack.callback(_report_warnings, processes)
        for process in processes.values():
            process.wait("listening")
        for process in processes.values():
            process.do("start")
        rounds = _await_rounds(processes, starts[0].spec.name, is_enough)
    entries = map(json.loads, log.read_text().splitlines())
    return RealRun(rounds, [(entry["t"], entry["busy_s"]) for entry in entries])


def sites_of(run: OpenRun) -> dict[str, SiteConfig]:
    """Return the lab's site and those of the homes, with the rates and round trips of the participants file."""

    def site(name: str, number: int, line: HomeConnection) -> SiteConfig:
        # The planner's rates are those of messages. The router carries whole packets, and knows nothing of `OVERHEAD`.
        up_mbps, down_mbps = (rate * OVERHEAD / 125e3 for rate in (line.up, line.down))
        delay_ms = 1e3 * line.delay_s / 2  # a packet has the delays of both sites
        return SiteConfig(name, f"tss{os.getpid()}-{number}", f"198.51.100.{number}", up_mbps, down_mbps, delay_ms)

    lines = {LAB: run.lab.internet} | {home.name: home.connection for home in run.homes}
    return {name: site(name, number, line) for number, (name, line) in enumerate(lines.items(), 1)}


def write_starts(run: OpenRun, sites: dict[str, SiteConfig], folder: Path) -> list[Start]:
    """Give each machine a folder with its certificate and its `Start`. Founders come first."""
    config = run.config
    owner = Owner.create(folder / "owner")
    founders = initial_specs(config)
    cards = iter(run.cards)
    machines = [(spec, run.holder if is_holder(spec) else next(cards)) for spec in founders]
    machines += [(_contributor_spec(run, home, number), home) for number, home in enumerate(run.homes)]
    contacts = tuple(f"{sites[LAB].address}:{PORT + number}" for number in range(len(founders)))
    tokens = Zeros(config.data.fingerprint, (config.train.microbatch_size, config.train.seq_len + 1))
    starts = []
    for number, (spec, machine) in enumerate(machines):
        identity = Identity.load_or_create(folder / spec.name)
        if machine.lab is None:
            Voucher.issue(owner, spec.name, config.run_id, days=1, group=f"{number:x}").redeem(identity, owner.ca_pem)
        else:
            issued = owner.issue(identity.public_key, spec.name, config.run_id, holder=cluster_group(config))
            identity.install(issued, owner.ca_pem)
        host = sites.get(spec.name, sites[LAB]).address
        own = replace(spec, folder=str(identity.folder), tokens=tokens)
        starts.append(Start(own, host, PORT + number, contacts, _paces(run, machine)))
        (identity.folder / START).write_bytes(pickle.dumps(starts[-1]))
    return starts


def _contributor_spec(run: OpenRun, home: PlannedParticipant, number: int) -> ParticipantSpec:
    spec = participant_spec(run.config, home.name, None, number)
    return replace(spec, mesh=replace(spec.mesh, joins=True, has_ticket=True))


def _paces(run: OpenRun, machine: PlannedParticipant) -> tuple[Pace, ...]:
    """The work on an average is not paced: the product's code does it."""
    stages = (run.seconds(stage, machine) for stage in range(len(run.stages)))
    return tuple(Pace(one.forward, one.backward, one.inner_step, one.export, one.outer_step) for one in stages)


def _await_rounds(
    processes: dict[str, ControlledProcess], founder: str, is_enough: Callable[[list[Round]], bool]
) -> list[Round]:
    until = time.monotonic() + LIMIT_S
    while True:
        committed = [event for event in list(processes[founder].events) if event["event"] == "round"]
        rounds = [Round(*(event[field.name] for field in fields(Round))) for event in committed]
        if is_enough(rounds):
            return rounds
        if ended := [name for name, process in processes.items() if process.has_ended]:
            raise RuntimeError(f"The process of {ended[0]} has ended in round {len(rounds) + 1}.")
        if time.monotonic() > until:
            raise RuntimeError(f"After {LIMIT_S:g} s and {len(rounds)} rounds, not all homes have worked for enough.")
        time.sleep(POLL_S)


def _report_warnings(processes: dict[str, ControlledProcess]) -> None:
    for name, process in processes.items():
        for event in list(process.events):
            if event.get("severity") in ("warning", "error"):
                sys.stderr.write(f"  {name}: {event['sentence']}\n")
