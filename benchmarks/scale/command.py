"""Bytes, processor time, commit time and links of the step protocol, for meshes of several sizes.

Means are over the steps after the first, of which every second has a loss and a join. For N participants:

control_kb_per_participant_step_N   all messages without tensors that were sent, over N
cpu_ms_per_participant_step_N       the protocol, signatures, and encoding and decoding those messages, over N
leader_mb_per_step_N, leader_cpu_s_per_step_N   the same of the participant that has the most in a step
commit_s_N      from a step's last backward pass until all that worked know its commit; the average takes no bandwidth
links_max_N     the most peers with which any participant has exchanged a message in one step
links_max_with_relays_N     above 64: that step's links and those for gossip, if a tenth of the members have an address

Beside them stand the bytes of idle gossip, and the time for adding the average, which has one chunk for each replica
here and one for each megabyte in a real run. Not counted: TLS, writing votes, headers of tensors, garbage collection.
The run has no liars and no checks of work, and its messages take no relay.
For 10,000, each figure f is extrapolated from the two largest sizes: f(N) = a + b N, and a + b sqrt(N) for links.
"""

from __future__ import annotations

import argparse
import gc
import math
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from statistics import mean

from rich.console import Console
from rich.table import Table

from actors.membership.state.profile import MEMBERSHIP_PROFILES
from benchmarks.scale.relays import with_relays
from benchmarks.scale.world import AVERAGING, ScaleWorld, StepCosts
from orchestrator.testing.network import Quality
from tests.worlds.membership.world import MembershipWorld

SIZES = (16, 64, 256, 1000)
ON_PAPER = 10_000
EXTRAPOLATED: dict[str, Callable[[float], float]] = {
    "control_kb_per_participant_step": float,
    "cpu_ms_per_participant_step": float,
    "leader_mb_per_step": float,
    "leader_cpu_s_per_step": float,
    "commit_s": float,
    "links_max": math.sqrt,
}
"""Figure -> the function of N in which it is taken to be linear."""

# Virtual seconds.
MAX_STEP_S = 600.0
GOSSIP_S = 60.0


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options."""
    parser.description = __doc__
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--participants", type=_at_least(4), nargs="+", default=SIZES, metavar="N")
    parser.add_argument("--steps", type=_at_least(1), metavar="N", help="steps to measure: 4, and 2 from 500 on")
    parser.add_argument("--no-gossip", action="store_true", help="leave out the bytes of gossip")


def _at_least(least: int) -> Callable[[str], int]:
    def number(text: str) -> int:
        if int(text) < least:
            raise argparse.ArgumentTypeError(f"it must be at least {least}")
        return int(text)

    return number


def run(options: argparse.Namespace) -> dict[str, float]:
    """Measure each size."""
    found = {
        size: measure(size, options.steps or (4 if size < 500 else 2)) for size in sorted(set(options.participants))
    }
    for size, figures in found.items() if not options.no_gossip else ():
        figures["gossip_kb_per_participant_step"] = gossip_bytes_per_s(size) * figures["step_s"] / 1e3
    if len(found) > 1 and max(found) < ON_PAPER:
        found[ON_PAPER] = extrapolated(found, ON_PAPER)
    return {f"{name}_{size}": value for size, figures in found.items() for name, value in figures.items()}


def stages_for(participants: int) -> int:
    """Return the layout: 4 x 4, 8 x 8, 8 x 32, 8 x 125."""
    return min(8, math.isqrt(participants))


def measure(participants: int, steps: int) -> dict[str, float]:
    """Return the figures of one size, and print what they consist of."""
    began = time.process_time()
    gc.collect()
    gc.disable()  # it would walk the objects of all participants, and count for one
    try:
        world = ScaleWorld(stages_for(participants), participants)
        while world.commits <= steps:
            world.run(0.1)
            if world.now > world.costs[-1].began_at + MAX_STEP_S:
                raise world.violation(f"step {world.commits} is not committed; events: {dict(world.notes)}")
        admitted = [node.core.is_admitted for node in world.newcomers]
        world.run(max(2.0, 2 * (world.now - world.costs[steps].computed_at)))  # the last commit reaches the others
    finally:
        gc.enable()
    if not any(admitted):
        raise SystemExit(f"No newcomer was admitted within {steps} steps, so a join is not measured. Raise --steps.")
    costs = world.costs[1 : steps + 1]
    each = steps * participants
    _show(f"{participants} participants in {world.setup.stages} stages, each in a step", costs, each)
    sys.stderr.write(
        f"{sum(admitted)} of {len(admitted)} newcomers were admitted; {time.process_time() - began:.0f} s\n"
    )
    busiest = max((one.peers for one in costs), key=lambda peers: max(map(len, peers.values())))
    figures = {
        "control_kb_per_participant_step": sum(one.sent.total() for one in costs) / each / 1e3,
        "cpu_ms_per_participant_step": sum(sum(one.seconds.values()) for one in costs) / each * 1e3,
        "leader_mb_per_step": mean(max(one.sent.values()) for one in costs) / 1e6,
        "leader_cpu_s_per_step": mean(max(one.seconds.values()) for one in costs),
        "commit_s": mean(one.committed_at - one.computed_at for one in costs),
        "links_max": max(map(len, busiest.values())),
        "averaging_ms_per_participant_step": sum(one.work[kind] for one in costs for kind in AVERAGING) / each * 1e3,
        "new_links_per_participant_step": sum(one.new_links for one in costs) / each,
        "step_s": (world.costs[steps + 1].began_at - costs[0].began_at) / steps,
    }
    return figures | (with_relays(busiest) if participants > world.setup.max_links + 1 else {})


def _show(title: str, costs: Sequence[StepCosts], each: int) -> None:
    messages, nbytes, work = (
        sum((Counter(getattr(one, name)) for one in costs), Counter[str]()) for name in ("messages", "nbytes", "work")
    )
    table = Table("message or event", "messages", "kB", "ms", title=title)
    for kind in sorted(work.keys() | nbytes.keys(), key=lambda kind: (-nbytes[kind], -work[kind])):
        if nbytes[kind] >= 10 * each or work[kind] >= 2e-5 * each:
            figures = (messages[kind], nbytes[kind] / 1e3, work[kind] * 1e3)
            table.add_row(kind, *(f"{value / each:.2f}" if value else "" for value in figures))
    Console().print(table)


def gossip_bytes_per_s(members: int) -> float:
    """Return what a member sends in an idle minute with the profile `wan`. `bench membership` has deaths, too."""
    world = MembershipWorld(1, members, MEMBERSHIP_PROFILES["wan"], Quality(0.05, 0.0), count_bytes=True)
    world.run(GOSSIP_S)
    return world.bytes / GOSSIP_S / members


def extrapolated(found: Mapping[int, Mapping[str, float]], size: int) -> dict[str, float]:
    """Return the figures of a larger mesh, on the line through the two largest ones. No figure falls."""
    small, large = sorted(found)[-2:]
    figures = {}
    for name, scale in EXTRAPOLATED.items():
        slope = max(0.0, found[large][name] - found[small][name]) / (scale(large) - scale(small))
        figures[name] = found[large][name] + slope * (scale(size) - scale(large))
    return figures
