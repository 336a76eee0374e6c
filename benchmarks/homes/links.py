"""How soon two homes are connected, and how fast they exchange data, directly and over a relay.

Home lines have 80 Mbit/s each way, and the round trip between two homes is 60 ms.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from pathlib import Path
from statistics import median

from benchmarks.homes.large_mesh import large_meshes
from benchmarks.homes.whole_run import measure_run
from benchmarks.testbed.netlab.homes import SiteProcess, introduce, participants
from benchmarks.testbed.netlab.lab import sent_and_received, unavailable
from benchmarks.testbed.netlab.nat import PORT_RESTRICTED, SYMMETRIC
from benchmarks.testbed.netlab.router import SiteConfig

MBPS = 80.0
HOME_MS = 15.0
HUB_MS = 1.0
FAST_MBPS = 1e4
LOSS = 0.001

# A link counts as idle after ten seconds without messages.
IDLE_S = 40.0
QUIET_S = 12.0


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of the benchmark."""
    parser.add_argument("--mbytes", type=int, default=40, metavar="N", help="10**6 bytes of each transfer")
    parser.add_argument("--run", action="store_true", help="train with six homes through failures (about 10 minutes)")
    parser.add_argument("--large", action="store_true", help="1,000 homes in virtual time, and 10,000 as a graph")
    parser.add_argument("--seed", type=int, default=0, help="of --large")


def sites(nat: str, mbps: float = MBPS, loss: float = 0.0) -> list[SiteConfig]:
    """Return a participant with an address and two homes. Half of the loss is on each home's line."""
    tag = f"tsb{os.getpid() % 100000}"
    hub = SiteConfig("hub", f"{tag}-hub", "10.77.5.1", FAST_MBPS, FAST_MBPS, HUB_MS)
    return [hub] + [
        SiteConfig(name, f"{tag}-{name}", f"10.77.5.{number}", mbps, mbps, HOME_MS, loss / 2, nat)
        for number, name in enumerate(("ann", "bob"), start=2)
    ]


def connect(hub: SiteProcess, ann: SiteProcess, bob: SiteProcess, path: str) -> tuple[float, int]:
    """Connect two homes that know the hub; return the seconds, and how many messages were lost or repeated."""
    for home in (ann, bob):
        home.do("members", peers=[hub.peer, home.peer])
        home.wait("link", name="hub", up=True)
    began = introduce([hub, ann, bob])
    ann.flow(bob)
    bob.flow(ann)
    ups = [
        one.wait("link", since=began, name=other.site.name, up=True, state=path)["t"]
        for one, other in ((ann, bob), (bob, ann))
    ]
    flows = [ann.end_flow(bob), bob.end_flow(ann)]
    return max(ups) - began, sum(flow["lost"] + flow["repeated"] for flow in flows)


def measure(path: str, repeats: int, mbytes: int) -> dict[str, float]:
    """Return the figures of links with this path."""
    name = "direct" if path == "punched" else path
    nat = PORT_RESTRICTED if path == "punched" else SYMMETRIC
    figures: dict[str, float] = {}
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder:
        with participants(Path(folder), sites(nat)) as found:
            hub, ann, bob = found.values()
            introduce([hub, ann, bob], to=lambda one: one is hub)
            times, wrong = zip(*(connect(hub, ann, bob, path) for _ in range(repeats)), strict=True)
            figures[f"connect_{name}_s_p50"] = median(times)
            figures["upgrade_lost_messages"] = sum(wrong)
            figures[f"{name}_mb_per_s"] = mbytes / ann.transfer(bob, mbytes)
            if path == "punched":
                figures["idle_bytes_per_s_per_link"] = idle_bytes(ann)
        with participants(Path(folder), sites(nat, loss=LOSS)) as found:
            hub, ann, bob = found.values()
            introduce([hub, ann, bob], to=lambda one: one is hub)
            connect(hub, ann, bob, path)
            figures[f"{name}_lossy_mb_per_s"] = mbytes / ann.transfer(bob, mbytes)
        if path == "relayed":
            figures["relay_cpu_s_per_gb"] = relay_cost(Path(folder), 10 * mbytes)
    return figures


def idle_bytes(home: SiteProcess) -> float:
    """Return the bytes of packets in a second, both directions together, for each of a home's two links."""
    time.sleep(QUIET_S)
    before = sent_and_received(home.site)
    time.sleep(IDLE_S)
    return (sent_and_received(home.site) - before) / IDLE_S / 2


def relay_cost(folder: Path, mbytes: int) -> float:
    """Return the processor time of a relay for 10**9 bytes, in seconds."""
    with participants(folder, sites(SYMMETRIC, FAST_MBPS)) as found:
        hub, ann, bob = found.values()
        introduce([hub, ann, bob], to=lambda one: one is hub)
        connect(hub, ann, bob, "relayed")
        before = hub.status()["cpu_s"]
        ann.transfer(bob, mbytes)
        return float((hub.status()["cpu_s"] - before) / mbytes * 1000)


def run(arguments: argparse.Namespace) -> dict[str, float]:
    """Measure and return the figures."""
    if arguments.large:
        return large_meshes(arguments.seed)
    if (why_not := unavailable(nat=True)) is not None:
        raise SystemExit(f"bench homes {why_not}")
    if arguments.run:
        return measure_run(Path("outputs", time.strftime("bench-homes-%m%d-%H%M%S")).absolute())
    direct = measure("punched", arguments.repeats, arguments.mbytes)
    relayed = measure("relayed", arguments.repeats, arguments.mbytes)
    lost = direct["upgrade_lost_messages"] + relayed["upgrade_lost_messages"]
    return {**direct, **relayed, "upgrade_lost_messages": lost}
