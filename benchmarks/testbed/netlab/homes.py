"""Participants at the sites of a small internet, controlled from here."""

from __future__ import annotations

import json
import os
import queue
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from actors.transport.security.identity import Identity, Owner
from benchmarks.testbed.netlab.lab import ROOT, inside, lab
from benchmarks.testbed.netlab.link_process import LIMIT_S, RUN
from benchmarks.testbed.netlab.router import SiteConfig

PORT = 7000
START_S = 60.0


class ControlledProcess:
    """A Python process at a site, which takes commands and reports events as lines of JSON."""

    def __init__(self, site: SiteConfig, *arguments: str) -> None:
        self.site = site
        self.events: list[dict[str, Any]] = []
        self._news: queue.Queue[None] = queue.Queue()
        self._process = subprocess.Popen(
            inside(site.namespace, *arguments),
            cwd=ROOT,
            env={**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # Linux shares processors out by sessions, and each stands for a machine
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.events.append(json.loads(line))
            self._news.put(None)

    def do(self, command: str, **values: Any) -> float:
        """Send a command; return the time."""
        assert self._process.stdin is not None
        at = time.monotonic()
        self._process.stdin.write(json.dumps({"do": command, **values}) + "\n")
        self._process.stdin.flush()
        return at

    def wait(self, event: str, *, since: float = 0.0, seconds: float = START_S, **values: Any) -> dict[str, Any]:
        """Return its first event with these values after a time. Raises TimeoutError."""
        until = time.monotonic() + seconds
        wanted = {"event": event, **values}
        while True:
            for one in list(self.events):
                if one["t"] >= since and all(one.get(key) == value for key, value in wanted.items()):
                    return one
            if time.monotonic() > until:
                raise TimeoutError(f"{self.site.name}: no {wanted} in {seconds:g} s; last: {self.events[-4:]}")
            try:
                self._news.get(timeout=0.5)
            except queue.Empty:
                continue

    @property
    def has_ended(self) -> bool:
        """Whether the process has ended."""
        return self._process.poll() is not None

    def kill(self) -> float:
        """End the process at once; return the time."""
        self._process.kill()
        self._process.wait()
        return time.monotonic()

    def close(self) -> None:
        """End the process and close its pipes."""
        self.kill()
        self._reader.join(timeout=10)
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            try:
                pipe.close()
            except BrokenPipeError:
                continue


class SiteProcess(ControlledProcess):
    """A participant at a site. Nobody can connect to it if the site has a router."""

    def __init__(self, site: SiteConfig, folder: Path, owner: Owner) -> None:
        identity = Identity.load_or_create(folder / site.name)
        identity.install(owner.issue(identity.public_key, site.name, RUN), owner.ca_pem)
        address = "" if site.nat else f"{site.address}:{PORT}"
        self.peer = {"peer_id": identity.peer_id, "name": site.name, "address": address}
        program = ("-m", "benchmarks.testbed.netlab.link_process", str(folder / site.name), f"0.0.0.0:{PORT}")
        super().__init__(site, *program, *(("hidden",) if site.nat else ()))

    def flow(self, to: SiteProcess, size: int = 1000, pause_s: float = 0.05) -> None:
        """Begin to send numbered messages over both lanes, those of the bulk lane with `size` bytes."""
        self.do("flow", to=to.peer["peer_id"], bytes=size, pause_s=pause_s)

    def end_flow(self, to: SiteProcess) -> dict[str, int]:
        """End it; return how many messages of both lanes were sent, lost and repeated."""
        since = self.do("end", to=to.peer["peer_id"])
        kinds = ("NumberedNote", "NumberedBlock")
        ends = [to.wait("flow", since=since, peer=self.peer["peer_id"], kind=kind) for kind in kinds]
        return {what: sum(end[what] for end in ends) for what in ("expected", "lost", "repeated")}

    def transfer(self, to: SiteProcess, mbytes: int) -> float:
        """Send 10**6 bytes so many times; return the seconds until all have arrived."""
        since = self.do("transfer", to=to.peer["peer_id"], mbytes=mbytes)
        return float(self.wait("transferred", since=since, seconds=LIMIT_S)["seconds"])

    def status(self) -> dict[str, Any]:
        """Return its links, and the processor time that it has used."""
        return self.wait("status", since=self.do("status"))


@contextmanager
def participants(folder: Path, sites: Sequence[SiteConfig]) -> Iterator[dict[str, SiteProcess]]:
    """Start a participant at each site; none knows another one yet."""
    owner = Owner.load_or_create(folder / "owner")
    with lab(*sites), ExitStack() as stack:
        found = {}
        for site in sites:
            found[site.name] = SiteProcess(site, folder, owner)
            stack.callback(found[site.name].close)
        for one in found.values():
            one.wait("listening")
        yield found


def introduce(members: Sequence[SiteProcess], to: Callable[[SiteProcess], bool] = lambda one: True) -> float:
    """Tell participants who the members are; return the time."""
    peers = [one.peer for one in members]
    return min(one.do("members", peers=peers) for one in members if to(one))
