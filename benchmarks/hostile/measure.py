"""`scripts/bench hostile`: what participants achieve while others attack them. Takes eight minutes.

Four participants train over TCP on this machine, without Ray. A fifth member floods one of them, and strangers connect
to it. Times of computation pass without use of the processor, so that a slow participant is one that was disturbed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

import psutil

from actors.transport.security.identity import Identity, Owner
from benchmarks.hostile.mutations import Mallory, read_mutated_tickets
from benchmarks.hostile.newcomer import dial_s
from benchmarks.hostile.proofs import SignedSteps, proof_costs
from benchmarks.hostile.run_spec import REPLICAS, STAGES
from tests.worlds.runtime.numpy_model import RUN

FLOOD_MBIT_PER_S = 80.0

# The flood is on in each window, and off in another one before it.
WINDOW_S = 10.0
WINDOWS = 4

CONNECTS_PER_S = 1000
ROUND_TRIP_S = 0.3
DIALS = 5
MAX_DIAL_S = 15.0

# An hour of the flood has 36 GB. Most of it is not kept, so a short time at the highest speed shows what is.
HOARD_MBIT_PER_S = 2000.0
HOARD_S = 30.0

START_S = 60.0
HANDSHAKES = 10_000
TICKETS = 1_000_000


class Child:
    """A process that prints JSON lines."""

    def __init__(self, module: str, *arguments: object) -> None:
        command = [sys.executable, "-m", f"benchmarks.hostile.{module}", *map(str, arguments)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.lines: list[dict[str, Any]] = []
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.lines.append(json.loads(line))

    def say(self, line: str) -> None:
        """Write a line to its standard input."""
        assert self.process.stdin is not None
        self.process.stdin.write(f"{line}\n")
        self.process.stdin.flush()

    def wait(self, condition: Any, what: str) -> dict[str, Any]:
        """Wait for a line that meets a condition, and return it."""
        until = time.monotonic() + START_S
        while time.monotonic() < until:
            for line in list(self.lines):
                if condition(line):
                    return line
            if self.process.poll() is not None:
                break
            time.sleep(0.05)
        raise SystemExit(f"a process of the benchmark did not get to {what}")

    def end(self) -> None:
        """Kill the process."""
        self.process.kill()
        self.process.wait()


class Attacked:
    """Four participants that train, and identities for others.

    Args:
        folder: for the files of all.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.owner = Owner.create(folder / "owner")
        self.participants: list[Child] = []

    def start(self) -> None:
        """Start the participants, and wait until they have made some steps."""
        for stage in range(STAGES):
            for replica in range(REPLICAS):
                name = f"s{stage}r{replica}"
                self.identity(name)
                self.participants.append(Child("participant", self.folder / name, name, stage))
        addresses = [one.wait(lambda line: "address" in line, "listening")["address"] for one in self.participants]
        for one in self.participants:
            one.say(json.dumps(addresses))
        for one in self.participants:
            one.wait(lambda line: line.get("step", -1) >= 3, "the third step")

    def identity(self, name: str) -> Identity:
        """Return an identity with a certificate."""
        identity = Identity.load_or_create(self.folder / name)
        identity.install(self.owner.issue(identity.public_key, name, RUN), self.owner.ca_pem)
        return identity

    @property
    def victim(self) -> Child:
        """The participant with the largest id, to which all others dial."""
        names = [f"s{stage}r{replica}" for stage in range(STAGES) for replica in range(REPLICAS)]
        ids = [Identity.load_or_create(self.folder / name).peer_id for name in names]
        return self.participants[ids.index(max(ids))]

    def first_identity(self, name: str) -> Identity:
        """Return an identity that dials the victim: of two members, the one with the smaller id dials."""
        victim = max(Identity.load_or_create(path.parent).peer_id for path in self.folder.glob("s*/identity.key"))
        for number in range(100):
            identity = self.identity(f"{name}{number}")
            if identity.peer_id < victim:
                return identity
        raise SystemExit("found no identity that dials the victim")

    def end(self) -> None:
        """Kill all participants."""
        for one in self.participants:
            one.end()


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--only", choices=("flood", "dials", "memory", "proofs", "mutations"), help="measure only this")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Run all measurements."""
    figures: dict[str, float] = {}
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder, contextlib.ExitStack() as stack:
        attacked = Attacked(Path(folder))
        stack.callback(attacked.end)
        attacked.start()
        if given.only in (None, "proofs"):
            figures |= _proofs(attacked)
        if given.only in (None, "dials"):
            figures |= _dials(attacked)
        if given.only in (None, "flood"):
            figures |= _throughput(attacked)
        if given.only in (None, "memory"):
            figures |= _memory(attacked)
        if given.only in (None, "mutations"):
            figures |= _mutations(attacked)
    return figures


@contextlib.contextmanager
def _member_floods(attacked: Attacked, mbit_per_s: float) -> Iterator[Child]:
    """Let a member join the mesh, and prepare its flood."""
    identity = attacked.first_identity("eve")
    address = attacked.victim.lines[0]["address"]
    command = [sys.executable, "-m", "benchmarks.testbed.mesh_process", str(identity.folder), RUN, "local", "0"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as member:
        assert member.stdin is not None
        member.stdin.write(json.dumps({"do": "join", "addresses": [address]}) + "\n")
        member.stdin.flush()
        flood = Child("flood", identity.folder, address, mbit_per_s)
        try:
            yield flood
        finally:
            flood.end()
            member.kill()


def _throughput(attacked: Attacked) -> dict[str, float]:
    """Compare the speed of training with the flood to that without, in alternating windows."""
    ratios = []
    with _member_floods(attacked, FLOOD_MBIT_PER_S) as flood:
        time.sleep(WINDOW_S / 2)  # it signs statements first
        for _ in range(WINDOWS):
            quiet = _steps_per_s(attacked, None)
            ratios.append(_steps_per_s(attacked, flood) / quiet)
    return {"honest_throughput_ratio": median(ratios)}


def _steps_per_s(attacked: Attacked, flood: Child | None) -> float:
    """Return the speed in one window."""
    victim = attacked.victim
    first = victim.lines[-1]
    until = time.monotonic() + WINDOW_S
    while time.monotonic() < until:
        if flood is not None:
            flood.say(str(victim.lines[-1]["step_id"]))
        time.sleep(0.25)
    if flood is not None:
        flood.say("")
    last = victim.lines[-1]
    if last is first:
        return 0.0
    return float((last["step"] - first["step"]) / (last["t"] - first["t"]))


def _proofs(attacked: Attacked) -> dict[str, float]:
    """Measure what proofs of decisions cost, also as a share of the processor time of a participant without attack."""
    first = attacked.victim.lines[-1]
    time.sleep(WINDOW_S)
    last = attacked.victim.lines[-1]
    step_s = (last["cpu_s"] - first["cpu_s"]) / max(1, last["step"] - first["step"])
    return {**proof_costs(), "proof_cpu_share": SignedSteps(STAGES * REPLICAS).seconds() / step_s}


def _dials(attacked: Attacked) -> dict[str, float]:
    """Measure how long a newcomer needs that is far away, while strangers connect."""
    newcomer = attacked.identity("newcomer")
    address = attacked.victim.lines[0]["address"]
    figures = {}
    for name, sources in (("newcomer_dial_s", 1), ("newcomer_dial_256_addresses_s", 256)):
        strangers = Child("connects", address, CONNECTS_PER_S, sources)
        try:
            time.sleep(2.0)
            times = [asyncio.run(dial_s(newcomer, address, ROUND_TRIP_S, MAX_DIAL_S)) for _ in range(DIALS)]
            figures[name] = max(times)
        finally:
            strangers.end()
    return figures


def _mutations(attacked: Attacked) -> dict[str, float]:
    """Attack a participant with mutated handshakes, and read mutated tickets."""
    victim = attacked.victim
    own = psutil.Process()
    mallory = Mallory(attacked.owner, attacked.folder / "mallory", RUN)
    before = median(line["memory"] for line in victim.lines[-5:])
    first = victim.lines[-1]["step"]
    for number in range(HANDSHAKES):
        mallory.attack(victim.lines[0]["address"], number)
    time.sleep(WINDOW_S / 2)
    after = median(line["memory"] for line in victim.lines[-5:])
    last = victim.lines[-1]["step"]
    read_mutated_tickets(attacked.owner, RUN, TICKETS // 10)
    empty = own.memory_info().rss
    found = read_mutated_tickets(attacked.owner, RUN, TICKETS)
    return {
        "mutated_handshakes_memory_growth_mb": (after - before) / 2**20,
        "steps_meanwhile": float(last - first),
        "mutated_tickets_refused_ratio": found["refused"] / TICKETS,
        "mutated_tickets_memory_growth_mb": (own.memory_info().rss - empty) / 2**20,
    }


def _memory(attacked: Attacked) -> dict[str, float]:
    """Compare the memory of a participant after a flood at the highest speed to that before."""
    victim = attacked.victim
    before = median(line["memory"] for line in victim.lines[-5:])
    with _member_floods(attacked, HOARD_MBIT_PER_S) as flood:
        time.sleep(WINDOW_S / 2)
        until = time.monotonic() + HOARD_S
        while time.monotonic() < until:
            flood.say(str(victim.lines[-1]["step_id"]))
            time.sleep(0.25)
        most = max(line["memory"] for line in victim.lines[-20:])
    return {"memory_growth_ratio": most / before, "participant_memory_mb": before / 2**20}
