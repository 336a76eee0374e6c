"""A training run of whole participants in virtual time: gossip mesh, step protocol, links, disks and shards together.

Every participant is a real `ParticipantRuntime` with the product's mesh, executor, queues, acceptor state on disk and
shard supervisor. Only the layers below are simulated: clock, network, certificates and the model. `RunInvariants` and
`LivenessChecks` check the run.
"""

from __future__ import annotations

import dataclasses
import os
import random
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Self

from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import TokenSourceOpener
from actors.steps.core import effects
from actors.transport.memory.memory_transport import MemoryHub
from checkpoint.storage.run_claims import RunClaim, process_table, write_claim
from checkpoint.storage.store import Store
from orchestrator.testing.kernel import Kernel
from orchestrator.testing.network import Network, Quality
from orchestrator.testing.runtime.home import Home, SimulatedFaults, start
from orchestrator.testing.runtime.invariants import LivenessChecks, RunInvariants
from orchestrator.testing.runtime.numpy_model import CountingTokens, Reference, base_spec, reference
from orchestrator.testing.runtime.numpy_shards import NumpyShardGroup
from orchestrator.testing.stub_crypto import StubCrypto
from orchestrator.testing.trace import Trace, Violation
from orchestrator.testing.world import DOWN, Condition
from sharding.plan.partition import partition

# Shortest and longest time to connect, to notice a broken connection, and to give up a silent one.
FORM_S = (0.05, 0.5)
BREAK_S = (0.02, 0.3)
SILENCE_S = (4.0, 8.0)

CHECK_INTERVAL_S = 0.5
"""Virtual time between two checks of all homes."""
SHM = Path("/dev/shm")
"""Disks of homes are here, in memory, if the system has it."""


class SimulatedLinks:
    """Implements `LinkConditions`: when messages arrive, and when each side notices that a link is lost.

    Args:
        now: returns the world's time.
        network: carries messages.
        rng: of the world.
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
        """As over TCP: in order, and late instead of lost. Nothing arrives while a partition lasts."""
        at = self._network.ordered_arrival(self._now(), sender, receiver, nbytes, urgent=not bulk)
        return () if at is None else (at - self._now(),)

    def transfer_s(self, sender: str, receiver: str, nbytes: int) -> float:
        """The size over the rate of the uplink or the downlink, whichever is lower."""
        return self._network.transfer_s(sender, receiver, nbytes)

    def gossip_arrivals(self, sender: str, receiver: str) -> tuple[float, ...]:
        """As datagrams: messages can be lost, duplicated and reordered."""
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


class RuntimeWorld:
    """Homes and their processes. A context manager, which removes the homes' disks at its end.

    Args:
        seed: replays everything.
        layout: replicas of each stage. The holders of `spec.layout` come on top, named like `s0h1`.
        spec: the run; `base_spec` by default.
        quality: of the network.
        compute_s: mean time of a microbatch at one stage.
        trace: records what happens.
        training: the reference training of `spec`, if it is already computed.
        engine: makes the engines of another model, from a spec and a seed. Their values are not checked.
        tokens: opens the corpus of each participant; by default the NumPy model's.
        shards: the class of the shards, for engines that do more than train.
        crypto: signs for the participants, in place of the class's.
        checks: whether each effect is checked against the invariants, which a liar breaks.
    """

    crypto: type[StubCrypto] = StubCrypto

    def __init__(
        self,
        seed: int,
        layout: Iterable[int],
        spec: ParticipantSpec | None = None,
        quality: Quality | None = None,
        compute_s: float = 0.3,
        trace: Trace | None = None,
        training: Reference | None = None,
        engine: Callable[[ParticipantSpec, int], Any] | None = None,
        *,
        tokens: TokenSourceOpener | None = None,
        shards: type[NumpyShardGroup] = NumpyShardGroup,
        crypto: type[StubCrypto] | None = None,
        checks: bool = True,
    ) -> None:
        replicas = list(layout)
        self.seed = seed
        self.compute_s = compute_s
        self.trace = trace
        self.speeds: dict[str, float] = {}
        """Name -> speed of a participant's device, 1.0 for all others."""
        self.kernel = Kernel(seed)
        self.network = Network(self.kernel.rng, quality or Quality(0.02, 0.02), self.kernel)
        self.spec = spec if spec is not None else base_spec(len(replicas), min(replicas))
        self.folder = Path(tempfile.mkdtemp(prefix="tessera-world-", dir=SHM if SHM.is_dir() else None))
        self.homes: dict[str, Home] = {}
        self.problems: list[str] = []
        self.may_end = False
        """Whether a participant may give up before the last step."""
        self.reached: Counter[str] = Counter()
        self.closed = False
        self._engine = engine
        self._corpus_opener = tokens
        self._shard_group = shards
        self._checks = checks
        self.crypto = crypto or self.crypto
        self.errors: list[BaseException] = []
        """What engines have raised, and what processes have not caught."""
        training = Reference([], [], [], []) if engine else training or reference(self.spec, CountingTokens(self.spec))
        self.reference = training
        self.invariants = RunInvariants(self.spec, training, self.problems.append, lambda: self.now)
        self.liveness = LivenessChecks(self.homes, self.invariants, self.problems.append, lambda: self.now)
        self.watch: Callable[[Home, effects.Effect], None] = lambda home, effect: None
        """Called before each effect of each participant, for tests."""
        self.hub = MemoryHub(
            SimulatedLinks(lambda: self.now, self.network, self.kernel.rng, lambda peer: self.homes[peer].condition),
            self._carry,
        )
        self._secrets: dict[str, bytes] = {"": b"the owner's secret"}
        if replicas and (saved := self.spec.checkpoint).url:  # as the driver does
            claim = RunClaim(self.spec.run_id, "simulated", process_table(), os.getpid(), 0, saved.first_timeline, "")
            write_claim(Store.open(saved.url), claim)
        for stage, count in enumerate(replicas):
            for replica in range(count):
                self._add(f"s{stage}r{replica}", stage, replica)
        for stage, count in enumerate(replicas):
            for number in range(self.spec.layout.holders_of(stage)):
                self._add(f"s{stage}h{number}", stage, count + number, spare=True)
        self._start_founders()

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

    def _add(self, name: str, stage: int, replica: int, **changes: Any) -> Home:
        layout = self.spec.layout
        place = (
            partition(self.spec.model, layout.stages, layout.layers_per_stage)[stage] if stage >= 0 else self.spec.stage
        )
        given = {"name": name, "replica": replica, "stage": place, **changes}
        return self._add_home(dataclasses.replace(self.spec, tokens=self._opener(), **given))

    def _add_home(self, spec: ParticipantSpec) -> Home:
        peer, secret = self.crypto.new_identity(self.kernel.rng)
        self._secrets[peer] = secret
        folder = self.folder / spec.name
        folder.mkdir()
        home = self.homes[peer] = Home(peer, dataclasses.replace(spec, folder=str(folder)), folder)
        return home

    def _opener(self) -> TokenSourceOpener:
        return self._corpus_opener or (lambda: CountingTokens(self.spec))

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
        def shards(spec: ParticipantSpec, on_lost: Callable[[str], None], number: int) -> NumpyShardGroup:
            made = home.shards = self._shard_group(
                spec,
                on_lost,
                random.Random(self.kernel.rng.getrandbits(64)),
                self.compute_s / self.speeds.get(home.name, 1.0),
                lambda engine: self.invariants.holds(home.participant, engine),
                self.invariants.exports,
                self._engine,
                self.errors.append,
            )
            return made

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

    def arrive(self, name: str, **changes: Any) -> Home:
        """Let a participant without a stage join through one that runs."""
        home = self._add(name, -1, 0, **changes)
        self.say(home, "arrives")
        self._start(home, self._running_address())
        return home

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
        self.liveness.disturbed_at = self.now

    def _ended(self, home: Home) -> None:
        """The process ended by itself."""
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
            shutil.rmtree(home.folder)
            home.folder.mkdir()
            if (vote := self.invariants.votes.pop(home.peer, None)) is not None:
                home.lost_generations.add(vote.generation)
            first = self._running_address()
        self.say(home, "restarts" if memory else "restarts without memory")
        self.liveness.disturbed_at = self.now
        self._start(home, first)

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
        """The network changed: links review their state."""
        self.liveness.disturbed_at = self.now
        self.hub.changed()

    def _seen(self, home: Home, effect: effects.Effect) -> None:
        participant = home.participant
        assert participant is not None
        if home.event != self.kernel.events:
            home.event = self.kernel.events
            home.done = 0
        if home.dies_after and home.done >= home.dies_after:
            self.reached["death between effects"] += 1
            self.crash(home)
            if home.dies_then is not None:
                home.dies_then()
            return
        home.done += 1
        self.watch(home, effect)
        if self._checks:
            self.invariants.before(home.peer, effect, participant)

    # --- time --------------------------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """Seconds since the beginning."""
        return self.kernel.now

    def run(self, seconds: float) -> None:
        """Let time pass. Raises Violation."""
        self.until(lambda: False, seconds, must=False)

    def until(self, condition: Callable[[], bool], seconds: float, what: str = "", *, must: bool = True) -> bool:
        """Let time pass until a condition holds, at most this long; returns whether it holds.

        Raises Violation when an invariant breaks, and, with `must`, when the condition does not come true.
        """
        end = self.now + seconds
        while self.now < end and not condition():
            self.kernel.run(min(end, self.now + CHECK_INTERVAL_S))
            self.check()
        if must and not condition():
            raise self.violation(f"waited {seconds:.0f} s for {what or 'a condition'}")
        return condition()

    def check(self) -> None:
        """Raise Violation for the first broken invariant."""
        for home in self.homes.values():
            if home.errors:
                raise self.violation(f"{home.name}: {home.errors[0]}")
            if home.bug is not None:
                continue
            runtime = home.runtime
            if home.up and runtime is not None and runtime.failure and not self.may_end:
                raise self.violation(f"{home.name} gave up: {runtime.failure}")
            participant = home.participant
            if home.up and participant is not None:
                self.liveness.check(home, participant)
        if self.problems:
            raise self.violation(self.problems[0])

    def settle(self, seconds: float) -> str:
        """Let the run finish. Returns why that is impossible, empty when it has finished. Raises Violation."""
        self.until(lambda: self.liveness.finished or self.liveness.majority_lost, seconds, "the end of the run")
        if not self.liveness.finished:
            return "majority lost"
        if missing := self.invariants.missing():
            raise self.violation(f"steps {missing} were never committed")
        for home in self.up():
            engine = home.shards.engine if home.shards is not None else None
            if engine is not None and not self._engine and engine.commit == self.invariants.last_step:
                self.invariants.holds(home.participant, engine)
        self.check()
        return ""

    def say(self, home: Home, what: Any) -> None:
        """Add a line to the trace."""
        if self.trace is not None:
            self.trace.add(self.now, home.name, what)

    def violation(self, what: str) -> Violation:
        """The exception for a broken invariant, with the seed and the trace."""
        return Violation(self.seed, what, self.trace or Trace())
