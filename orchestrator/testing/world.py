"""Simulates whole participants in virtual time: gossip mesh, step protocol, links, disks and shards together.

A *world* is one such simulation, inside a single process and thread. Each participant has a *home*: a simulated machine
with a disk (`home.py`). Tests and `tessera.testing` start participants, inject faults, and advance the clock.

Every participant is a real `ParticipantRuntime` with the product's mesh, executor, queues, acceptor state on disk and
shard supervisor. Only the layers below are simulated: the clock, the network, certificates and computing times.
"""

from __future__ import annotations

import dataclasses
import random
import shutil
import tempfile
from collections import Counter, deque
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Self

from actors.interface.spec import ParticipantSpec
from actors.steps.shared import effects
from actors.transport.memory_transport import MemoryHub
from orchestrator.testing.home import DOWN, Condition, Home, SimulatedFaults, start
from orchestrator.testing.kernel import Kernel
from orchestrator.testing.network import Network, Quality
from orchestrator.testing.shards import SimulatedShards
from orchestrator.testing.stub_crypto import StubCrypto

# Shortest and longest time to connect, to notice a broken connection, and to give up a silent one.
FORM_S = (0.05, 0.5)
BREAK_S = (0.02, 0.3)
SILENCE_S = (4.0, 8.0)

SHM = Path("/dev/shm")
"""Disks of homes are here, in memory, if the system has it."""


class SimulatedLinks:
    """Implements `LinkConditions`: when messages arrive, and when each side notices that a link is lost.

    Args:
        now: returns the world's time.
        network: carries messages.
        rng: the world's randomness.
        condition: returns the condition of a peer's process.
    """

    def __init__(
        self, now: Callable[[], float], network: Network, rng: random.Random, condition: Callable[[str], Condition]
    ) -> None:
        self._now = now
        self._network = network
        self._rng = rng
        self._condition = condition

    def link_arrivals(self, sender: str, receiver: str, nbytes: int, bulk: bool) -> tuple[float, ...]:
        """Return a message's delay as over TCP: it arrives in order, and late instead of lost.

        Nothing arrives while a partition lasts.
        """
        at = self._network.ordered_arrival(self._now(), sender, receiver, nbytes, urgent=not bulk)
        return () if at is None else (at - self._now(),)

    def transfer_s(self, sender: str, receiver: str, nbytes: int) -> float:
        """The size over the rate of the uplink or the downlink, whichever is lower."""
        return self._network.transfer_s(sender, receiver, nbytes)

    def gossip_arrivals(self, sender: str, receiver: str) -> tuple[float, ...]:
        """Return the delays of a gossip message as a datagram, which can be lost, duplicated and reordered."""
        return tuple(at - self._now() for at in self._network.arrivals(self._now(), sender, receiver))

    def cut(self, one: str, other: str) -> bool:
        """Whether a partition in either direction or a paused process ends a link."""
        paused = Condition.PAUSED in (self._condition(one), self._condition(other))
        return paused or self._network.blocked(one, other) or self._network.blocked(other, one)

    def notice_s(self, observer: str, peer: str, *, up: bool, vanished: bool) -> float:
        """Seconds until a peer notices: few if the connection breaks, more if it only becomes silent."""
        if up:
            return self._rng.uniform(*FORM_S)
        broken = vanished and self.refuses(peer) and not self._network.blocked(peer, observer)
        return self._rng.uniform(*(BREAK_S if broken else SILENCE_S))

    def refuses(self, peer: str) -> bool:
        """Whether a dead process's machine refuses connections; a dead machine does not answer."""
        return self._condition(peer) is not Condition.MACHINE_CRASHED


class VirtualWorld:
    """Homes and their processes. It is a context manager, which removes the homes' disks at its end.

    `found` starts the first participants. Time passes only in `kernel.run`.

    Args:
        seed: replays everything.
        quality: the delay, loss and bandwidth of the network.
        compute_s: mean time of a microbatch at one stage.
        engine: makes a participant's engine, from its spec and a seed.
        crypto: signs for the participants.
    """

    def __init__(
        self,
        seed: int,
        quality: Quality,
        compute_s: float,
        engine: Callable[[ParticipantSpec, int], Any],
        crypto: type[StubCrypto],
    ) -> None:
        self.seed = seed
        self.compute_s = compute_s
        self.crypto = crypto
        self.speeds: dict[str, float] = {}
        """Name -> speed of a participant's device, 1.0 for all others."""
        self.kernel = Kernel(seed)
        self.network = Network(self.kernel.rng, quality, self.kernel)
        self.folder = Path(tempfile.mkdtemp(prefix="tessera-world-", dir=SHM if SHM.is_dir() else None))
        self.homes: dict[str, Home] = {}
        self.reached: Counter[str] = Counter()
        """How often each kind of fault has happened."""
        self.closed = False
        self.part_errors: deque[Exception] = deque(maxlen=8)
        """The newest exceptions of users' parts."""
        self.errors: list[BaseException] = []
        """What engines have raised, and what processes have not caught."""
        self.watch: Callable[[Home, effects.Effect], None] = lambda home, effect: None
        """Called before each effect of each participant."""
        self.hub = MemoryHub(
            SimulatedLinks(lambda: self.now, self.network, self.kernel.rng, lambda peer: self.homes[peer].condition),
            self._carry,
        )
        self._make_engine = engine
        self._secrets: dict[str, bytes] = {"": b"the owner's secret"}

    @property
    def now(self) -> float:
        """Seconds since the beginning."""
        return self.kernel.now

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """End all processes and remove the disks."""
        self.closed = True
        for home in self.homes.values():
            if home.loop is not None:
                home.loop.kill()
        shutil.rmtree(self.folder, ignore_errors=True)

    def _carry(
        self, sender: str, receiver: str, nbytes: int, background: bool, arrived: Callable[[float], None]
    ) -> bool:
        """Implements `BulkCarrier` for homes that `network.place` has put into sites."""
        has_site = sender in self.network.sites or receiver in self.network.sites
        return has_site and self.network.transfer(sender, receiver, nbytes, arrived, background=background)

    # --- homes -------------------------------------------------------------------------------------------------------

    def _add_home(self, spec: ParticipantSpec) -> Home:
        peer, secret = self.crypto.new_identity(self.kernel.rng)
        self._secrets[peer] = secret
        folder = self.folder / spec.name
        folder.mkdir()
        home = self.homes[peer] = Home(peer, dataclasses.replace(spec, folder=str(folder)), folder)
        return home

    def _start_founders(self) -> None:
        for number, home in enumerate(self.homes.values()):
            first = tuple(f"memory:{place + 1}" for place in range(min(3, len(self.homes))) if place != number)
            self._start(home, first)

    def found(self, specs: Iterable[ParticipantSpec]) -> None:
        """Begin the run with participants whose specs a launcher has made. The world's layout must be empty."""
        assert not self.homes
        for spec in specs:
            self._add_home(spec)
        self._start_founders()

    def admit(self, spec: ParticipantSpec) -> Home:
        """Let a participant with a spec of its own join through one that runs."""
        home = self._add_home(spec)
        self._start(home, self._running_address())
        return home

    def _start(self, home: Home, first: tuple[str, ...]) -> None:
        def shards(spec: ParticipantSpec, on_lost: Callable[[str], None], number: int) -> SimulatedShards:
            rng = random.Random(self.kernel.rng.getrandbits(64))
            home.shards = self._new_shards(home, spec, on_lost, rng, self.compute_s / self.speeds.get(home.name, 1.0))
            return home.shards

        crypto = self.crypto(self._secrets, home.peer)
        watcher = SimulatedFaults(home, self._seen)
        start(home, self.kernel, self.hub, crypto, first, shards, lambda spec, victim: watcher, self._ended)
        assert home.loop is not None
        home.loop.on_error = self.errors.append

    def named(self, name: str) -> Home:
        """The home of the participant with this name."""
        return next(home for home in self.homes.values() if home.name == name)

    def up(self) -> list[Home]:
        """Homes whose process runs."""
        return [home for home in self.homes.values() if home.up]

    def _running_address(self) -> tuple[str, ...]:
        """The address of a participant that runs; empty if none does."""
        meshes = [home.runtime.gossip for home in self.up() if home.runtime is not None]
        addresses = [mesh.core.record.addresses[0].removeprefix("tcp:") for mesh in meshes]
        return (self.kernel.rng.choice(addresses),) if addresses else ()

    # --- processes ---------------------------------------------------------------------------------------------------

    def crash(self, home: Home, *, machine: bool = False) -> None:
        """Kill the process of a home, or its whole machine."""
        if home.condition in DOWN:
            return
        self._end(home, Condition.MACHINE_CRASHED if machine else Condition.CRASHED)
        self.say(home, "machine crash" if machine else "crash")

    def _end(self, home: Home, condition: Condition) -> None:
        assert home.loop is not None
        home.loop.kill()
        self.network.drop_transfers(home.peer)
        home.condition = condition
        home.since = self.now
        home.dies_after = 0
        if home.transport is not None:
            home.transport.vanish()
        home.runtime = home.transport = home.shards = None
        self._disturbed()

    def _ended(self, home: Home) -> None:
        """Record that a process has ended by itself, and never starts again."""
        if home.up:
            self._end(home, Condition.CRASHED)
            home.gone = True
            self.say(home, "ends")

    def restart(self, home: Home, *, memory: bool = True, clock_off_s: float = 0.0) -> None:
        """Start a new process of the same identity. Without memory its disk is empty, and it joins as newcomers do."""
        if home.condition not in DOWN or home.gone:
            return
        home.clock_off_s = clock_off_s
        first: tuple[str, ...] = ()
        if not memory:
            self._wipe_disk(home)
            first = self._running_address()
        self.say(home, "restarts" if memory else "restarts without memory")
        self._disturbed()
        self._start(home, first)

    def _wipe_disk(self, home: Home) -> None:
        shutil.rmtree(home.folder)
        home.folder.mkdir()

    def pause(self, home: Home, seconds: float) -> None:
        """Stop a process and resume it later."""
        if home.up and home.loop is not None:
            home.condition = Condition.PAUSED
            home.loop.pause()
            self.say(home, f"pauses for {seconds:.1f} s")
            self.kernel.after(seconds, self._resume, home, home.loop)
            self.changed()

    def _resume(self, home: Home, loop: object) -> None:
        if home.loop is loop and home.condition is Condition.PAUSED and home.loop is not None:
            home.condition = Condition.UP
            home.since = self.now
            self.say(home, "resumes")
            home.loop.resume()
            self.changed()

    def changed(self) -> None:
        """Tell the links that the network has changed, so that they review their state."""
        self._disturbed()
        self.hub.changed()

    # --- what a world that checks its participants extends -----------------------------------------------------------

    def _new_shards(
        self, home: Home, spec: ParticipantSpec, on_lost: Callable[[str], None], rng: random.Random, compute_s: float
    ) -> SimulatedShards:
        return SimulatedShards(
            spec, on_lost, rng, compute_s, self._make_engine, self.errors.append, self.part_errors.append
        )

    def _seen(self, home: Home, effect: effects.Effect) -> None:
        self.watch(home, effect)

    def _disturbed(self) -> None:
        """Called when a process or a link has changed."""

    def say(self, home: Home, what: Any) -> None:
        """Called with what happens to a home, for a trace."""
