"""`scripts/bench homes --run`: homes behind routers train a model while the internet around them fails.

The owner's machine starts the run with its founders. A public relay and six homes join with tickets, each with its own
Ray. When relay and founders are dead, the home with a full-cone router is the only machine that others can connect to,
and the only one with training data.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.testbed.cluster import SMALL_MODEL, BenchCluster
from benchmarks.testbed.cpu_usage import CpuUsage
from benchmarks.testbed.netlab.lab import lab
from benchmarks.testbed.netlab.machine import UserMachine
from benchmarks.testbed.netlab.nat import (
    DOUBLE,
    FULL_CONE,
    PORT_RESTRICTED,
    SYMMETRIC,
    change_address,
    change_lan_address,
    cut_between,
)
from benchmarks.testbed.netlab.router import SiteConfig
from benchmarks.testbed.verify import relative_error, steps_lost
from orchestrator.tickets.ticket import Ticket

HOMES = {
    "ann": FULL_CONE,
    "bob": PORT_RESTRICTED,
    "cat": PORT_RESTRICTED,
    "dan": DOUBLE,
    "eve": SYMMETRIC,
    "fay": SYMMETRIC,
}
OWNER = "owner"
RELAY = "relay"
SEVENTH = "gus"
RUN = [*SMALL_MODEL, "layout.stages=2", "layout.replicas=1", "optimizer.lr=0.01", "train.num_microbatches=12"]
EVERYWHERE = ["emulate.tokens_per_s=150", "telemetry.wandb=disabled", "telemetry.ray_metrics=false"]
PATIENCE_S = 300.0
EVEN_CUT_S = 60.0
"""Long enough for both halves to declare the other one dead."""


class HomeRun:
    """The machines of a run, and what was measured."""

    def __init__(self, machines: dict[str, UserMachine]) -> None:
        self.machines = machines
        self.tickets: dict[str, str] = {}
        self.figures: dict[str, float] = {}

    def steps(self) -> list[dict[str, Any]]:
        """Return all records of all machines, in the order of the steps."""
        return sorted((step for one in self.machines.values() for step in one.steps()), key=lambda step: step["step"])

    def newest(self) -> dict[str, Any]:
        """Return the record of the newest step."""
        return [{"step": -1, "counted": {}}, *self.steps()][-1]

    def participant(self, site: str) -> str:
        """Return the name that a site's ticket gives it."""
        return Ticket.decode(self.tickets[site]).name

    def invite(self, site: str) -> None:
        """Let the owner print a ticket."""
        self.tickets[site] = self.machines[OWNER].run("ticket").split()[2]

    def join(self, site: str, *settings: str) -> None:
        """Paste the ticket."""
        self.machines[site].start("join", self.tickets[site], "data.source=none", *EVERYWHERE, *settings)

    def wait(self, figure: str, condition: Callable[[], bool]) -> None:
        """Measure the seconds until a condition holds. Raises SystemExit if it does not, or a command ends."""
        began = time.monotonic()
        while not condition():
            if ended := [one for one in self.machines.values() if one.has_ended]:
                raise SystemExit(f"{figure}: a command has ended. See {ended[0].folder / 'output.txt'}.")
            if time.monotonic() - began > PATIENCE_S:
                raise SystemExit(f"{figure}: more than {PATIENCE_S:.0f} s. See {self.machines[OWNER].folder.parent}.")
            time.sleep(1.0)
        self.figures[figure] = time.monotonic() - began
        sys.stderr.write(f"{figure}: {self.figures[figure]:.0f}, at step {self.newest()['step']}\n")

    def wait_for_work(self, figure: str, sites: Collection[str]) -> None:
        """Measure the seconds until all these sites have counted microbatches in a step that has not begun yet."""
        under_way = self.newest()["step"] + 1
        names = {self.participant(site) for site in sites}

        def all_work() -> bool:
            step = self.newest()
            return step["step"] > under_way and all(step["counted"].get(name) for name in names)

        self.wait(figure, all_work)


def _begin(run: HomeRun) -> None:
    owner = run.machines[OWNER]
    mesh = ["mesh.profile=wan", "mesh.listen=0.0.0.0", f"mesh.advertise={owner.site.address}"]
    owner.start("simulate", *RUN, *EVERYWHERE, *mesh, "train.steps=100000", "run_id=homes")
    run.wait("first_step_s", lambda: bool(run.steps()))
    run.invite(RELAY)
    run.join(RELAY)
    run.wait_for_work("relay_joins_s", [RELAY])
    for home in HOMES:  # one after the other, because they share the processor
        run.invite(home)
        run.join(home, *(["data.source=stdlib"] if home == "ann" else []))  # one origin has to outlive the founders
        run.wait_for_work(f"{home}_joins_s", [home])


def _lose_machines(run: HomeRun) -> None:
    reachable = run.machines["ann"].site  # later, all others depend on its new address
    change_address(reachable, *reachable.later)
    run.wait_for_work("after_new_public_address_s", HOMES)
    run.wait("new_address_known_s", lambda: reachable.later[0] in run.machines[OWNER].run("status", "--json"))
    run.invite(SEVENTH)
    for site in (RELAY, OWNER):
        run.machines[site].power_off()
        run.wait_for_work(f"after_{site}_death_s", HOMES)
    moved = run.machines["bob"].site
    change_address(moved, *moved.later)
    run.wait_for_work("after_new_address_s", HOMES)
    change_lan_address(run.machines["cat"].site)
    run.wait_for_work("after_new_lan_address_s", HOMES)


def _cut(run: HomeRun) -> None:
    sites = {home: run.machines[home].site for home in HOMES}
    stages = run.newest()["stages"]
    two = {stages[run.participant(home)]: home for home in HOMES}.values()  # the last one of each stage
    four = [home for home in HOMES if home not in two]
    with cut_between([sites[home] for home in four], [sites[home] for home in two]):
        run.wait_for_work("four_of_six_continue_s", four)
    run.wait_for_work("two_return_s", HOMES)
    with cut_between(list(sites.values())[:3], list(sites.values())[3:]):
        under_way = run.newest()["step"] + 1  # its votes may have been cast
        time.sleep(EVEN_CUT_S)
        run.figures["steps_during_even_cut"] = max(0, run.newest()["step"] - under_way)
    run.wait_for_work("even_cut_heals_s", HOMES)


def _sites() -> list[SiteConfig]:
    tag = f"tsr{os.getpid() % 100000}"
    kinds = {OWNER: "", RELAY: "", **HOMES, SEVENTH: PORT_RESTRICTED}
    return [
        SiteConfig(
            name, f"{tag}-{name}", f"10.77.4.{n}", 80, 80, 1 if name == RELAY else 15, 0, nat, (f"10.77.4.{100 + n}",)
        )
        for n, (name, nat) in enumerate(kinds.items(), start=1)
    ]


def measure_run(folder: Path) -> dict[str, float]:
    """Train through all failures, compare with `tessera reference`, and return the figures. `folder` gets the logs."""
    sites = _sites()
    with lab(*sites), ExitStack() as stack, CpuUsage() as cpu:
        run = HomeRun({site.name: UserMachine(site, folder / site.name) for site in sites})
        for machine in run.machines.values():
            stack.callback(machine.power_off)
        _begin(run)
        _lose_machines(run)
        _cut(run)
        run.join(SEVENTH)
        run.wait_for_work("seventh_joins_s", [*HOMES, SEVENTH])
    records = run.steps()
    steps = run.newest()["step"] + 1
    reference = BenchCluster("", 0, folder).run("reference", [*RUN, f"train.steps={steps}"], "homes")
    return run.figures | {
        "steps": steps,
        "steps_lost": steps_lost({"steps": {step["step"]: step for step in records}.values()}, steps),
        "max_relative_loss_error": relative_error({"steps": records}, reference),
        "cpu_busy": cpu.busy_share,
    }
