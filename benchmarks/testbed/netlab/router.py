"""A small internet in one process: packets between sites pass their rates, delays and bounded queues.

    python -m benchmarks.testbed.netlab.router '[{"name": ..., "namespace": ..., "address": ..., ...}, ...]' [LOG]

Each site is a network namespace with one TUN device, `wan`. A packet waits for its sender's uplink, travels for both
sites' delays, waits for the receiver's downlink, and is dropped where a queue is longer than 100 ms. The process says
READY when the devices are there, ends at SIGTERM, and then says how many bytes of packets each site sent. For machines
whose kernel has no netem; needs root.

The file LOG gets a line of JSON several times a second: the monotonic clock, and the seconds for which each site's
uplink and downlink have been busy so far.
"""

from __future__ import annotations

import contextlib
import fcntl
import heapq
import json
import os
import random
import selectors
import signal
import socket
import struct
import subprocess
import sys
import time
from dataclasses import dataclass
from typing import TextIO

QUEUE_S = 0.1
LOG_S = 0.1
_SET_NAME = 0x400454CA
_TUN_WITHOUT_HEADER = 0x1001


@dataclass(frozen=True)
class SiteConfig:
    """One place on the small internet."""

    name: str
    namespace: str
    address: str
    """IPv4; all sites share a /24."""
    up_mbps: float
    """10**6 bit/s of IP packets."""
    down_mbps: float
    delay_ms: float
    """One way, charged to everything that leaves or reaches the site."""
    loss: float = 0.0
    """Share of the packets that are lost on their way out, and again on their way in."""
    nat: str = ""
    """Kind of the site's router (see `nat`); empty for none."""
    later: tuple[str, ...] = ()
    """Further addresses that packets find, for a site that changes its own."""
    ipv6: bool = False
    """The home also has IPv6, which its router filters and does not translate."""

    @property
    def ipv6_prefix(self) -> str:
        """Its /64, which contains its IPv4 address."""
        return f"2001:db8:{socket.inet_aton(self.address).hex(':', 2)}::"

    @property
    def edge(self) -> str:
        """The namespace that has the address: that of the site's router, if it has one."""
        return f"{self.namespace}-r" if self.nat else self.namespace


@dataclass
class Queue:
    """One direction of a site's line. Packets must be given to it in the order in which they come."""

    mbps: float
    free_at: float = 0.0
    busy_s: float = 0.0

    def passes(self, at: float, nbytes: int) -> float | None:
        """When a packet that comes at that time has passed; None when the queue is full."""
        start = max(at, self.free_at)
        if start - at > QUEUE_S:
            return None
        seconds = nbytes * 8 / (self.mbps * 1e6)
        self.busy_s += seconds
        self.free_at = start + seconds
        return self.free_at


class Site:
    """A site's device and queues."""

    def __init__(self, config: SiteConfig, index: int) -> None:
        self.config = config
        self.up = Queue(config.up_mbps)
        self.down = Queue(config.down_mbps)
        self.sent_bytes = 0
        self.device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        name = f"tsn{os.getpid() % 100000}-{index}"
        fcntl.ioctl(self.device, _SET_NAME, struct.pack("16sH", name.encode(), _TUN_WITHOUT_HEADER))
        # a TUN device keeps its file when it moves to another namespace
        _ip("link", "set", name, "netns", config.edge)
        inside = ("-n", config.edge)
        _ip(*inside, "link", "set", name, "name", "wan")
        _ip(*inside, "addr", "add", f"{config.address}/24", "dev", "wan")
        _ip(*inside, "link", "set", "wan", "up", "txqueuelen", "2000")
        if config.ipv6:
            _ip(*inside, "-6", "route", "add", "default", "dev", "wan")


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True)


class Router:
    """Moves packets between sites."""

    def __init__(self, sites: list[Site], log: TextIO | None = None) -> None:
        self._sites = sites
        self._log = log
        self._logged_at = 0.0
        self._by_address = {
            socket.inet_aton(address): site for site in sites for address in (site.config.address, *site.config.later)
        }
        self._random = random.Random(7)
        self._selector = selectors.DefaultSelector()
        for site in sites:
            self._selector.register(site.device, selectors.EVENT_READ, site)
        self._flying: list[tuple[float, int, Site, bytes, bool]] = []
        """Each packet with the time at which it reaches its receiver's downlink, or has passed that (True)."""
        self._count = 0
        self.running = True

    def run(self) -> None:
        """Until `running` is cleared, or the process that has started this one is gone."""
        parent = os.getppid()
        while self.running and os.getppid() == parent:
            self._land()
            self._write_log()
            wait = max(0.0, self._flying[0][0] - time.monotonic()) if self._flying else 0.2
            for key, _ in self._selector.select(wait):
                self._take(key.data)

    def _land(self) -> None:
        now = time.monotonic()
        while self._flying and self._flying[0][0] <= now:
            at, _, site, packet, has_passed = heapq.heappop(self._flying)
            if has_passed:
                with contextlib.suppress(OSError):  # a full device queue loses packets, as real ones do
                    os.write(site.device, packet)
            elif (passed_at := site.down.passes(at, len(packet))) is not None:
                self._fly(passed_at, site, packet, has_passed=True)

    def _fly(self, until: float, receiver: Site, packet: bytes, *, has_passed: bool) -> None:
        self._count += 1
        heapq.heappush(self._flying, (until, self._count, receiver, packet, has_passed))

    def _take(self, sender: Site) -> None:
        for _ in range(64):
            try:
                packet = os.read(sender.device, 65536)
            except BlockingIOError:
                return
            receiver = self._by_address.get(packet[16:20] if packet[0] >> 4 == 4 else packet[28:32])
            if receiver is not None:
                self._forward(sender, receiver, packet)

    def _forward(self, sender: Site, receiver: Site, packet: bytes) -> None:
        sender.sent_bytes += len(packet)
        left = sender.up.passes(time.monotonic(), len(packet))
        if left is None:
            return
        if self._random.random() < sender.config.loss + receiver.config.loss:
            return
        # The downlink is charged on arrival. A packet that waits for a slow uplink would else hold up those of others.
        self._fly(left + (sender.config.delay_ms + receiver.config.delay_ms) / 1e3, receiver, packet, has_passed=False)

    def _write_log(self) -> None:
        if self._log is None or (now := time.monotonic()) < self._logged_at + LOG_S:
            return
        self._logged_at = now
        busy = {site.config.name: (site.up.busy_s, site.down.busy_s) for site in self._sites}
        self._log.write(json.dumps({"t": now, "busy_s": busy}) + "\n")


def main() -> None:
    """Route until SIGTERM."""
    configs = [SiteConfig(**each) for each in json.loads(sys.argv[1])]
    sites = [Site(config, index) for index, config in enumerate(configs)]
    with open(sys.argv[2], "w") if sys.argv[2:] else contextlib.nullcontext() as log:
        router = Router(sites, log)

        def stop(*_: object) -> None:
            router.running = False

        signal.signal(signal.SIGTERM, stop)
        sys.stdout.write("READY\n")
        sys.stdout.flush()
        router.run()
    sys.stdout.write(json.dumps({site.config.name: site.sent_bytes for site in sites}) + "\n")


if __name__ == "__main__":
    main()
