"""`scripts/bench membership`: a mesh of real processes on loopback, or a simulated one.

See the docstring of `actors.membership`.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from benchmarks.membership import serf
from benchmarks.testbed.mesh_lab import LabMember, MeshLab, pause, resume

TIMEOUT_S = 60.0
SETTLE_S = 10.0
PAUSE_S = 3.0
IN_NAMESPACE = "TESSERA_BENCH_NETNS"


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--nodes", type=int, default=16, help="members of the mesh")
    parser.add_argument("--kill", type=int, default=1, help="members to kill at the same time")
    parser.add_argument("--profile", default="", help="network profile (default: lan; with --simulate: wan)")
    parser.add_argument("--seconds", type=float, default=300.0, help="length of the run with paused processes")
    parser.add_argument("--simulate", action="store_true", help="in virtual time")
    parser.add_argument(
        "--cut", type=float, default=0.0, metavar="SECONDS", help="only partition the mesh for this long"
    )
    parser.add_argument("--serf", action="store_true", help="measure Serf agents instead, for comparison")
    parser.add_argument("--seed", type=int, default=1, help="seed of random choices")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Run the benchmark, if possible in a network namespace, where only the mesh causes traffic."""
    if given.simulate:
        from benchmarks.membership.simulated import simulated

        return simulated(given.nodes, given.profile or "wan", given.seed, given.kill)
    if not os.environ.get(IN_NAMESPACE) and _may_unshare():
        return _in_namespace(given)
    if given.serf:
        return serf.measure(given.nodes, given.kill, given.profile or "lan", given.repeats, _loopback_bytes)
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder:
        if given.cut:
            return partition_in_halves(Path(folder), given.nodes, given.profile or "lan", given.cut)
        return measure(Path(folder), given.nodes, given.kill, given.profile or "lan", given.seconds, given.repeats)


def _may_unshare() -> bool:
    tools = shutil.which("unshare") and shutil.which("ip")
    return bool(tools) and subprocess.run(["unshare", "-n", "true"], check=False, capture_output=True).returncode == 0


def _in_namespace(given: argparse.Namespace) -> dict[str, float]:
    import json

    with tempfile.NamedTemporaryFile(suffix=".json") as file:
        inner = [sys.executable, "-m", "benchmarks", "membership", "--json", file.name]
        for name in ("nodes", "kill", "seconds", "seed", "repeats", "cut"):
            inner += [f"--{name}", str(getattr(given, name))]
        inner += ["--profile", given.profile] if given.profile else []
        inner += ["--serf"] if given.serf else []
        command = ["unshare", "-n", "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *inner]
        environment = {**os.environ, IN_NAMESPACE: "1"}
        done = subprocess.run(command, check=False, env=environment, stdout=subprocess.DEVNULL)
        if done.returncode:
            raise SystemExit(f"the benchmark failed with {done.returncode}")
        figures: dict[str, float] = json.loads(Path(file.name).read_text())["figures"]
        return figures


def measure(folder: Path, nodes: int, kill: int, profile: str, seconds: float, repeats: int) -> dict[str, float]:
    """Measure how fast real processes detect joins and failures, and what an idle mesh sends."""
    names = [f"n{number:02}" for number in range(nodes)]
    with MeshLab(folder, profile) as lab:
        _say(f"forming a mesh of {nodes}")
        lab.start_mesh(names)
        joins = []
        kills = []
        pause_times = []
        for repeat in range(repeats):
            _say(f"repetition {repeat + 1} of {repeats}: kill, join, pause")
            victims = random.Random(repeat).sample(names, kill)
            kills.append(_kill(lab, victims))
            joins.append(_rejoin(lab, victims))
            pause_times.append(_pause(lab, random.Random(100 + repeat).choice(names)))
        idle = _idle_bytes(lab, nodes)
        _say(f"{seconds:.0f} s with overloaded cores and pauses of {PAUSE_S:.0f} s")
        false_deaths, pauses = _stress(lab, names, seconds)
    return {
        "killed_detected_by_all_s": median(kills),
        "killed_detected_by_all_s_max": max(kills),
        "frozen_detected_by_all_s": median(pause_times),
        "frozen_detected_by_all_s_max": max(pause_times),
        "join_s": median(joins),
        "join_s_max": max(joins),
        "idle_bytes_per_s_per_node": idle,
        "false_deaths": false_deaths,
        "pauses": pauses,
    }


def partition_in_halves(folder: Path, nodes: int, profile: str, seconds: float) -> dict[str, float]:
    """Partition a mesh, kill its first member meanwhile, and measure how fast the halves merge again."""
    names = [f"n{number:02}" for number in range(nodes)]
    with MeshLab(folder, profile) as lab:
        _say(f"forming a mesh of {nodes}")
        lab.start_mesh(names)
        time.sleep(SETTLE_S)
        one = lab.alive[: nodes // 2]
        other = lab.alive[nodes // 2 :]
        _say(f"partition for {seconds:.0f} s; the first member is killed meanwhile")
        since = lab.partition(one, other)

        def reported() -> list[float | None]:
            return [member.time_of_event("partition", since) for member in lab.alive]

        lab.wait(lambda: all(reported()), TIMEOUT_S, "partition events on both sides")
        seen = max(stamp for stamp in reported() if stamp is not None) - since
        one[0].process.kill()
        time.sleep(max(0.0, seconds - (time.monotonic() - since)))
        lab.wait_for_equal_views(one[1:], TIMEOUT_S)
        lab.wait_for_equal_views(other, TIMEOUT_S)
        healed = lab.heal()
        merged = lab.wait_for_equal_views(one[1:] + other, TIMEOUT_S) - healed
    return {"partition_seen_by_all_s": seen, "merged_after_heal_s": merged}


def _kill(lab: MeshLab, victims: list[str]) -> float:
    time.sleep(SETTLE_S)
    since = time.monotonic()
    for victim in victims:
        lab.members[victim].process.kill()
    return lab.wait_for_deaths(victims, since, TIMEOUT_S)


def _rejoin(lab: MeshLab, names: list[str]) -> float:
    """Restart members; return the seconds from their join until all views contain all members."""
    others = [member.name for member in lab.alive]
    started = lab.start(names)
    contact = lab.members[others[0]].address
    since = time.monotonic()
    for member in started:
        member.send("join", addresses=[contact])

    def all_known() -> bool:
        return all(_seen(lab.members[other], name, since) for other in others for name in names) and all(
            _seen(member, other, since) for member in started for other in others
        )

    lab.wait(all_known, TIMEOUT_S, "the joiners to be known by all")
    stamps = [_seen(lab.members[other], name, since) for other in others for name in names]
    stamps += [_seen(member, other, since) for member in started for other in others]
    lab.wait_for_equal_views(lab.alive, TIMEOUT_S)
    return max(stamp for stamp in stamps if stamp is not None) - since


def _seen(member: LabMember, name: str, since: float) -> float | None:
    stamps = [stamp for what in ("joined", "back", "updated") if (stamp := member.time_of_change(name, what, since))]
    return min(stamps, default=None)


def _pause(lab: MeshLab, victim: str) -> float:
    time.sleep(SETTLE_S)
    since = pause(lab.members[victim])
    try:
        return lab.wait_for_deaths([victim], since, TIMEOUT_S)
    finally:
        resume(lab.members[victim])
        lab.wait_for_equal_views(lab.alive, TIMEOUT_S)


def _idle_bytes(lab: MeshLab, nodes: int, seconds: float = 60.0) -> float:
    """Return the bytes per second and member on the loopback interface, headers included."""
    _say(f"idle for {seconds:.0f} s")
    time.sleep(SETTLE_S)
    before = _loopback_bytes()
    began = time.monotonic()
    time.sleep(seconds)
    return (_loopback_bytes() - before) / (time.monotonic() - began) / nodes


def _loopback_bytes() -> int:
    for line in Path("/proc/net/dev").read_text().splitlines():
        name, _, counts = line.partition(":")
        if name.strip() == "lo":
            return int(counts.split()[0])
    raise SystemExit("no loopback interface")


def _stress(lab: MeshLab, names: list[str], seconds: float) -> tuple[int, int]:
    """Overload all cores and pause members for 3 s each; return (members falsely declared dead, pauses)."""
    rng = random.Random(5)
    busy = [
        subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(2 * len(os.sched_getaffinity(0)))
    ]
    since = time.monotonic()
    pauses = 0
    try:
        while time.monotonic() - since < seconds:
            victim = lab.members[rng.choice(names)]
            pause(victim)
            time.sleep(PAUSE_S)
            resume(victim)
            pauses += 1
            time.sleep(rng.uniform(0.5, 3.0))
        time.sleep(SETTLE_S)
    finally:
        for process in busy:
            process.kill()
            process.wait()
    lab.wait_for_equal_views(lab.alive, TIMEOUT_S)
    return len({dead for _, dead in lab.deaths(since)}), pauses


def _say(text: str) -> None:
    sys.stderr.write(f"{text}\n")
