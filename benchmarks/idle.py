"""The processor time of machines that have nothing to do, with all their processes, as shares of one core.

A club of four serves a model that nobody asks. A contributor has a seat in a run whose reserved stage gives it no work.
"""

from __future__ import annotations

import argparse
import contextlib
import socket
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil

from benchmarks import members
from benchmarks.open.journey import FLAKY, PACE, Story, settings_in
from benchmarks.testbed.loopback_club import loopback_club
from benchmarks.testbed.netlab.club import Friend, say
from orchestrator.environment.installation.run_configs import RUN_CONFIGS

SETTLE_S = 30.0


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextlib.contextmanager
def _idle_members(folder: Path) -> Iterator[Sequence[Friend]]:
    with loopback_club({name: folder / name for name in ("Olga", "Ada", "Bo", "Cy")}) as club:
        club.begin(
            "--expect",
            "4",
            "--port",
            str(_free_port()),
            *members.SMALL,
            "data.source=stdlib",
            "train.steps=12",
            config=members.CONFIG,
        )
        for guest in club.friends[1:]:
            club.invite(guest)
        club.await_version(1)
        yield club.friends


@contextlib.contextmanager
def _idle_contributor(folder: Path) -> Iterator[Sequence[Friend]]:
    with loopback_club({"lab": folder / "lab"}, FLAKY) as founders, loopback_club({"Eva": folder / "Eva"}) as strangers:
        lab = founders.host
        lab.command = ["simulate", "--config", str(RUN_CONFIGS / "open_small.yaml"), *settings_in(lab.folder), PACE]
        lab.command += ["mesh.profile=wan", f"public.listen=127.0.0.1:{_free_port()}"]
        lab.switch_on()
        story = Story(lab)
        story.open()
        story.come(strangers.host)
        story.await_work(strangers.host)
        (lab.folder / "card-hangs").touch()
        yield strangers.friends


STORIES = {"member": _idle_members, "contributor": _idle_contributor}


def _processor_seconds(machine: Friend) -> dict[tuple[int, str], float]:
    """Return the time of the machine's command and of each of its descendants, by process id and name."""
    assert machine.process is not None
    command = psutil.Process(machine.process.pid)
    seconds = {}
    for process in (command, *command.children(recursive=True)):
        with contextlib.suppress(psutil.Error):
            name = "command" if process is command else process.name().partition(".")[0]
            seconds[process.pid, name] = sum(process.cpu_times()[:4])  # with the children that have ended
    return seconds


def _highest_share(machines: Sequence[Friend], seconds: float) -> float:
    time.sleep(SETTLE_S)
    before = {machine: _processor_seconds(machine) for machine in machines}
    time.sleep(seconds)
    totals = []
    for machine in machines:
        after = _processor_seconds(machine)
        shares = {process: (after[process] - before[machine].get(process, 0)) / seconds for process in after}
        totals.append(sum(shares.values()))
        parts = ", ".join(f"{name} {share:.2%}" for (_, name), share in shares.items() if share)
        say(f"{machine.name} takes {totals[-1]:.2%} of a core: {parts}")
    return max(totals)


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    command.add_argument("--only", nargs="+", choices=STORIES, default=list(STORIES))
    command.add_argument("--seconds", type=float, default=60, help="how long to watch each machine")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the share of the busiest machine of each story."""
    figures = {}
    for name in given.only:
        with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder, STORIES[name](Path(folder)) as machines:
            figures[f"idle_{name}_core_share"] = _highest_share(machines, given.seconds)
    return figures
