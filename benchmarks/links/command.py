"""The rate of a link on several lines, through a relay and through a proxy, and its processor time, beside controls.

Contenders alternate, and each figure is the median of the repetitions. benchmarks/studies/slow_links.md explains them.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

import psutil

from actors.transport.security.identity import Identity, Owner
from actors.transport.streams.limits import MAX_STREAMS
from benchmarks.links import end, middle
from benchmarks.links.end import RECEIVER, RUN_ID, SENDER, Transfer
from benchmarks.links.line import HOSTS, line
from benchmarks.testbed.netlab.lab import ROOT, inside, unavailable

FAR_S = 0.1
RELAYED_FAR_S = 0.02
HOME_S = 0.04
HOME_MBPS = 20.0
CHUNK_BYTES = 1 << 20
"""The size of the messages of an average. Activations are larger."""
GRACE_S = 30
"""The time that an end may take beyond its transfer."""


@dataclass(frozen=True)
class Measured:
    """One transfer."""

    mb_per_s: float
    core_s_per_gb: float
    """The mean of both ends."""
    locked_s_per_gb: float
    """What may hold the interpreter's lock, at the end where that is more."""
    thread_s_per_gb: float
    """The busiest thread of both ends."""
    slowest_ping_s: float
    streams: float
    middle_core_s_per_gb: float = 0.0
    """That of the relay, the forwarder or the proxy."""

    @property
    def serial_s_per_gb(self) -> float:
        """The time of the lock or of the busiest thread, whichever is more."""
        return max(self.locked_s_per_gb, self.thread_s_per_gb)


class Transfers:
    """Runs transfers between two identities.

    Args:
        folder: for their keys.
        tree: the source tree whose transport is measured.
    """

    def __init__(self, folder: Path, tree: Path) -> None:
        self._folder = folder
        self._tree = tree
        self._ports = itertools.count(7000, 2)
        owner = Owner.create(folder / "owner")
        for rank in (SENDER, RECEIVER):
            identity = Identity.load_or_create(folder / str(rank))
            identity.install(owner.issue(identity.public_key, f"end-{rank}", RUN_ID), owner.ca_pem)

    def alternate(self, namespaces: Sequence[str], transfers: Sequence[Transfer], repeats: int) -> list[list[Measured]]:
        """Run the transfers in turn; return the repetitions of each."""
        measured: list[list[Measured]] = [[] for _ in transfers]
        for _ in range(repeats):
            for transfer, repetitions in zip(transfers, measured, strict=True):
                repetitions.append(self._measure(namespaces, transfer))
        return measured

    def _measure(self, namespaces: Sequence[str], transfer: Transfer) -> Measured:
        port = next(self._ports)
        shared = {"transfer": asdict(transfer), "folder": str(self._folder), "hosts": HOSTS, "port": port}
        limit = ["timeout", str(transfer.warm_up_s + transfer.seconds + GRACE_S)]
        environment = {**os.environ, "PYTHONPATH": str(self._tree)}
        with contextlib.ExitStack() as stack:
            between = None
            if transfer.through:
                place = namespaces[SENDER if transfer.through == "proxy" else RECEIVER]
                running = middle.listening(self._middle_command(transfer.through, port), place, port + 1, environment)
                between = psutil.Process(stack.enter_context(running))
            began_s = _core_s(between)
            outputs = []
            for rank, namespace in enumerate(namespaces):
                command = limit + inside(namespace, "-P", end.__file__, json.dumps({**shared, "rank": rank}))
                process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
                outputs.append(stack.enter_context(process).stdout)
            lines = [output.readline() for output in outputs if output is not None]
            middle_s = _core_s(between) - began_s
        if not all(lines):
            raise SystemExit(f"The transfer over {transfer.kind} did not finish.")
        ends = [json.loads(text) for text in lines]
        bytes_per_s = ends[RECEIVER]["bytes"] / ends[RECEIVER]["seconds"]

        def per_gb(name: str) -> list[float]:
            return [figures[name] / figures["seconds"] / bytes_per_s * 1e9 for figures in ends]

        return Measured(
            bytes_per_s / 1e6,
            sum(per_gb("core_s")) / len(ends),
            max(per_gb("locked_s")),
            max(per_gb("thread_s")),
            ends[SENDER]["ping_s"],
            ends[SENDER]["streams"],
            middle_s / ends[RECEIVER]["all_bytes"] * 1e9,
        )

    def _middle_command(self, through: str, port: int) -> list[str]:
        if through == "proxy":
            return middle.proxy_command(self._folder, port + 1)
        if through == "forwarder":
            return middle.forwarder_command(HOSTS[RECEIVER], port + 1, port)
        host_key = Identity.load_or_create(self._folder / str(RECEIVER)).peer_id
        return middle.relay_command(host_key, HOSTS[RECEIVER], port + 1)


def _core_s(process: psutil.Process | None) -> float:
    return 0.0 if process is None else sum(process.cpu_times()[:2])


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of the benchmark."""
    parser.add_argument("--only", nargs="+", choices=tuple(PARTS), default=tuple(PARTS), help="the lines to measure")
    parser.add_argument("--tree", type=Path, default=ROOT, help="measure the transport of another checkout")


def near(transfers: Transfers, repeats: int) -> dict[str, float]:
    """Without a delay, the processor bounds the link."""
    contenders = [Transfer("tessera", 1, 3), Transfer("tls", 1, 3), Transfer("tessera", 1, 3, CHUNK_BYTES)]
    with line(0) as namespaces:
        ours, control, chunks = transfers.alternate(namespaces, contenders, repeats)
    ratios = [link.core_s_per_gb / tls.core_s_per_gb for link, tls in zip(ours, control, strict=True)]
    return {
        "link_cpu_ratio": median(ratios),
        "serial_core_s_per_gb": median(link.serial_s_per_gb for link in ours),
        "locked_core_s_per_gb": median(link.locked_s_per_gb for link in ours),
        "link_core_s_per_gb": median(link.core_s_per_gb for link in ours),
        "tls_core_s_per_gb": median(tls.core_s_per_gb for tls in control),
        "near_mb_per_s": median(link.mb_per_s for link in ours),
        "near_tls_mb_per_s": median(tls.mb_per_s for tls in control),
        "near_streams": median(link.streams for link in ours),
        "slowest_ping_ms": 1000 * max(link.slowest_ping_s for link in ours),
        "chunks_mb_per_s": median(link.mb_per_s for link in chunks),
        "chunks_core_s_per_gb": median(link.core_s_per_gb for link in chunks),
        "chunks_locked_core_s_per_gb": median(link.locked_s_per_gb for link in chunks),
    }


def wide(transfers: Transfers, repeats: int) -> dict[str, float]:
    """The same link with all its streams, as on a node with many cores. What is serial then bounds such a node."""
    contenders = [
        Transfer("tessera", 2, 4, min_streams=MAX_STREAMS),
        Transfer("tessera", 2, 4, CHUNK_BYTES, min_streams=MAX_STREAMS),
    ]
    with line(0) as namespaces:
        ours, chunks = transfers.alternate(namespaces, contenders, repeats)
    return {
        "wide_serial_core_s_per_gb": median(link.serial_s_per_gb for link in ours),
        "wide_thread_core_s_per_gb": median(link.thread_s_per_gb for link in ours),
        "wide_core_s_per_gb": median(link.core_s_per_gb for link in ours),
        "wide_mb_per_s": median(link.mb_per_s for link in ours),
        "wide_streams": median(link.streams for link in ours),
        "wide_chunks_serial_core_s_per_gb": median(link.serial_s_per_gb for link in chunks),
        "wide_chunks_core_s_per_gb": median(link.core_s_per_gb for link in chunks),
    }


def far(transfers: Transfers, repeats: int) -> dict[str, float]:
    """At 100 ms, the window bounds a connection. The link is still adding streams when the measurement begins."""
    with line(FAR_S) as namespaces:
        ours, control = transfers.alternate(namespaces, [Transfer("tessera", 3, 6), Transfer("tcp", 3, 6)], repeats)
    return {
        "far_link_ratio": _ratio(ours, control),
        "far_mb_per_s": median(link.mb_per_s for link in ours),
        "far_tcp_mb_per_s": median(tcp.mb_per_s for tcp in control),
        "far_streams": median(link.streams for link in ours),
        "far_slowest_ping_ms": 1000 * max(link.slowest_ping_s for link in ours),
    }


def home(transfers: Transfers, repeats: int) -> dict[str, float]:
    """The rate of a home line is steady, so one transfer is enough. It is long enough for a link to take streams."""
    contenders = [Transfer("tessera", 2, 10, CHUNK_BYTES), Transfer("tcp", 2, 10)]
    with line(HOME_S, HOME_MBPS) as namespaces:
        (ours,), (control,) = transfers.alternate(namespaces, contenders, 1)
    return {
        "home_mbps": 8 * ours.mb_per_s,
        "home_tcp_mbps": 8 * control.mb_per_s,
        "home_streams": ours.streams,
        "home_slowest_ping_ms": 1000 * ours.slowest_ping_s,
    }


def relayed(transfers: Transfers, repeats: int) -> dict[str, float]:
    """The link through `tessera relay` and through a plain forwarder: without a delay, and at 20 ms."""
    figures: dict[str, float] = {}
    for name, round_trip_s in (("relayed", 0.0), ("relayed_far", RELAYED_FAR_S)):
        contenders = [Transfer("tessera", 2, 4, through=through) for through in ("relay", "forwarder")]
        with line(round_trip_s) as namespaces:
            ours, control = transfers.alternate(namespaces, contenders, repeats)
        figures |= {
            f"{name}_over_plain": _ratio(ours, control),
            f"{name}_mb_per_s": median(link.mb_per_s for link in ours),
            f"{name}_plain_mb_per_s": median(link.mb_per_s for link in control),
            f"{name}_streams": median(link.streams for link in ours),
            f"{name}_relay_core_s_per_gb": median(link.middle_core_s_per_gb for link in ours),
            f"{name}_slowest_ping_ms": 1000 * max(link.slowest_ping_s for link in ours),
        }
    return figures


def proxied(transfers: Transfers, repeats: int) -> dict[str, float]:
    """At 100 ms behind tinyproxy. The control is the faster of one plain connection through it and one without it."""
    if not shutil.which("tinyproxy"):
        raise SystemExit("This part needs the program `tinyproxy` (package tinyproxy-bin).")
    contenders = [
        Transfer("tessera", 3, 6, through="proxy"),
        Transfer("tcp", 3, 6, through="proxy"),
        Transfer("tcp", 3, 6),
    ]
    with line(FAR_S) as namespaces:
        ours, through, direct = transfers.alternate(namespaces, contenders, repeats)
    return {
        "proxied_far_ratio": min(_ratio(ours, through), _ratio(ours, direct)),
        "proxied_far_mb_per_s": median(link.mb_per_s for link in ours),
        "proxied_far_tcp_mb_per_s": median(tcp.mb_per_s for tcp in through),
        "unproxied_far_tcp_mb_per_s": median(tcp.mb_per_s for tcp in direct),
        "proxied_far_streams": median(link.streams for link in ours),
    }


def _ratio(ours: Sequence[Measured], control: Sequence[Measured]) -> float:
    return median(one.mb_per_s / other.mb_per_s for one, other in zip(ours, control, strict=True))


PARTS = {"near": near, "wide": wide, "far": far, "home": home, "relayed": relayed, "proxied": proxied}


def run(options: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    if (reason := unavailable()) is not None:
        raise SystemExit(f"This benchmark {reason}.")
    figures: dict[str, float] = {}
    with tempfile.TemporaryDirectory() as folder:
        transfers = Transfers(Path(folder), options.tree.resolve())
        for name in options.only:
            figures |= PARTS[name](transfers, options.repeats)
    return figures
