"""The machines of a club: how they reach each other, their participants, and what these have held."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, cast

from actors.club.notice_answer import notice_answer
from actors.club.roll_answer import PRESENT
from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import SteerableOpener, TokenSourceOpener
from actors.nat.tunnel.held_mail import HeldMail
from actors.run_events.checks import WorkDisputed
from actors.run_events.leadership import DecisionRefused
from actors.steps.consensus.timeline import timeline_of
from actors.steps.shared import effects
from actors.transport.gossip.gossip_connection import MAX_FRAME
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from checkpoint.format.names import CheckpointId
from orchestrator.club.network.asking import OwnPortError
from orchestrator.run.doctor.greeting import Greeter
from orchestrator.testing.home import DOWN, EPOCH, Condition, Home, SimulatedFaults, start
from sharding.plan.steering import Change
from tests.worlds.life.machine import Machine
from tests.worlds.life.program import Program
from tests.worlds.months.disks import caller
from tests.worlds.runtime.generating_shards import GeneratingNumpyShards
from tests.worlds.runtime.invariants import RunInvariants
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.runtime.numpy_model import Reference, base_spec, reference
from tests.worlds.runtime.numpy_shards import NumpyShardGroup
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace

COMPUTE_S = 0.5


def _further_peers(machine: Machine) -> list[str]:
    return [home.peer for home in machine.further_homes]


class MachineWorld(RuntimeWorld):
    """It begins without machines. Its participants have real certificates, and the settings that a command gives."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, (), base_spec(2, 1), compute_s=COMPUTE_S, trace=Trace(), engine=NumpyEngine)
        self.machines: dict[str, Machine] = {}
        """By their names, without those that have left for good."""
        self.runs: dict[str, tuple[ParticipantSpec, RunInvariants]] = {}
        """By their config hashes, in the order in which they have begun."""
        self.weights: dict[tuple[CheckpointId, int], str] = {}
        """The hash of the parameters that the members have held, by commit and stage."""
        self.held: dict[str, set[int]] = {}
        """The layers of which each machine has held trained weights, by its name."""
        self.keys: dict[str, set[int]] = {}
        """The same for the layers whose keys it has put together."""
        self.held_in: dict[str, int] = {}
        """The first timeline of the newest run in which each machine has held trained weights."""
        self.held_mail = HeldMail()
        """What the relay holds."""
        self.full_disks: set[str] = set()
        self.tokens: Callable[[ParticipantSpec], TokenSourceOpener] = lambda spec: spec.tokens
        """Returns the corpus of a participant."""
        self.has_reference = False
        """Whether losses and weights have to equal those of one process. Only a club's first run can be compared."""
        self.rested_s = 0.0
        """How much longer the calendar has run than the world, whose machines were all off."""
        self._unrelayed: tuple[list[str], list[str]] = [], []
        """The peers that need a relay while there is none, and those whom they cannot reach then."""
        self._partition = 0

    @property
    def current(self) -> Machine:
        """The machine of the program that asks."""
        return self.machines[Program.current().name]

    def wall(self) -> float:
        """Return the Unix time, as the clock of the calling machine shows it."""
        machine = self.machines.get(caller())
        return EPOCH + self.rested_s + self.now + (machine.clock_off_s if machine else 0.0)

    def tell(self, machine: Machine, text: str) -> None:
        """Add a line to the trace."""
        assert self.trace is not None
        self.trace.add(self.now, machine.name, text)

    # What commands need

    def address_of(self, peer: str) -> str:
        """Return the address at which a machine listens, in the lobby and in its runs."""
        machine = self.current
        machine.peer = peer
        # The network asks for the condition of each peer that has an address.
        self.homes.setdefault(peer, Home(peer, replace(self.spec, name=machine.name), machine.folder))
        return self.hub.address_of(peer)

    def exchange(self, greeter: Greeter, address: str, request: bytes) -> tuple[str, bytes]:
        """Return who answers a question for the notice at an address, and the answer. Raises OSError."""
        asker = self.current.peer = greeter.identity.peer_id
        peer = self.hub.peer_at(address)
        other = next((one for one in self.machines.values() if peer and one.peer == peer), None)
        other = other or next((one for one in self.machines.values() if peer in _further_peers(one)), None)
        if other is None or self.now < other.sleeps_until or self.network.blocked(asker, peer):
            raise TimeoutError(address)
        if not (other.has_open_port or address in self.hub.relays):
            raise TimeoutError(address)
        if other.lobby is None and other.runtime is None and other.meets_since is None:
            raise ConnectionRefusedError(address)
        if peer == asker and request.startswith(PRESENT):
            raise OwnPortError(address)
        with other.in_use():
            protocol = other.runtime.protocol if other.runtime else None
            answer = (
                other.lobby.answer(asker, request)
                if other.lobby
                else notice_answer(other.folder, protocol, asker, request)
            )
        if max(len(request), len(answer)) > MAX_FRAME:
            raise ConnectionResetError(f"a frame of {max(len(request), len(answer)):,} bytes is too large")
        return peer, answer

    def follow_relays(self) -> None:
        """Cut off those who need a relay for as long as no participant with an open port runs."""
        machines = [one for one in self.machines.values() if one.peer]
        has_relay = any(one.has_open_port and one.runtime is not None for one in machines)
        closed = [one for one in machines if not (one.has_open_port or has_relay)]
        needy = [one.peer for one in closed if one.has_symmetric_router]
        if (unrelayed := (needy, [one.peer for one in closed if needy])) != self._unrelayed:
            self._unrelayed = unrelayed
            self.network.heal(self._partition)
            self._partition = self.network.partition(*unrelayed) if needy else 0
            self.changed()

    def launch(self, machine: Machine, spec: ParticipantSpec, contacts: tuple[str, ...]) -> Home:
        """Start a machine's participant."""
        spec = replace(spec, tokens=self.tokens(spec))
        identity = Identity.load_or_create(machine.folder / spec.name)
        home = Home(identity.peer_id, spec, identity.folder, clock_off_s=self.rested_s + machine.clock_off_s)
        if spec.name == machine.name:
            machine.home = home
            machine.further_homes = []
        else:
            machine.further_homes.append(home)
        self.homes[home.peer] = home
        if spec.config_hash not in self.runs:
            self.runs[spec.config_hash] = spec, self._invariants(spec)

        def shards(own: ParticipantSpec, on_lost: Callable[[str], None], number: int) -> NumpyShardGroup:
            rng = random.Random(self.kernel.rng.getrandbits(64))
            compute_s = self.compute_s / self.speeds.get(machine.name, 1.0)
            home.shards = GeneratingNumpyShards(own, on_lost, rng, compute_s, partial(self._holds, home))
            return home.shards

        crypto = cast(Any, RunCrypto(identity, spec.run_id))
        watcher = SimulatedFaults(home, self._seen)
        start(home, self.kernel, self.hub, crypto, contacts, shards, lambda *given: watcher, self._ended)
        return home

    def _invariants(self, spec: ParticipantSpec) -> RunInvariants:
        if not self.has_reference:
            return RunInvariants(spec, self.reference, self.problems.append, lambda: 0.0)
        opener = cast(SteerableOpener, spec.tokens)
        if spec.mesh.hands_over and (spec.checkpoint.resumed is not None or (spec.checkpoint.is_restart and self.runs)):
            return self._continued_invariants(spec)
        tokens = opener()
        assert tokens is not None
        invariants = RunInvariants(spec, reference(spec, tokens), self.problems.append, lambda: self.now)

        def steered(changes: tuple[Change, ...]) -> Reference:
            return reference(spec, opener.steered(tokens, spec.steering.after(changes)), changes)

        invariants.steered = steered
        return invariants

    def _continued_invariants(self, spec: ParticipantSpec) -> RunInvariants:
        """A run with another cut is compared with the training in one process that has never been interrupted."""
        first, _ = next(iter(self.runs.values()))
        opener = cast(SteerableOpener, first.tokens)
        tokens = opener()
        assert tokens is not None
        earlier = self._changes_before(spec)

        def steered(changes: tuple[Change, ...]) -> Reference:
            changes = (*earlier, *changes)
            return reference(first, opener.steered(tokens, first.steering.after(changes)), changes)

        invariants = RunInvariants(spec, steered(()), self.problems.append, lambda: self.now)
        invariants.steered = steered
        return invariants

    def _changes_before(self, spec: ParticipantSpec) -> tuple[Change, ...]:
        """Return what the runs before this one have decided. For them, each switch is a rollback to its checkpoint."""
        earlier = [
            run for run in self.runs.values() if run[0].checkpoint.first_timeline < spec.checkpoint.first_timeline
        ]
        if not earlier:
            return ()
        before, invariants = max(earlier, key=lambda run: run[0].checkpoint.first_timeline)
        accepted = (vote.accepted.decision for vote in invariants.votes.values() if vote.accepted)
        last = max((*invariants.decisions.values(), *accepted), key=lambda decision: decision.slot, default=None)
        first, _ = next(iter(self.runs.values()))
        steering = first.steering.after((*self._changes_before(before), *(last.changes if last else ())))
        return steering.rolled_back(spec.checkpoint.first_commit).changes

    def end_participant(self, home: Home, condition: Condition = Condition.CRASHED) -> None:
        """Kill a participant's process, if it runs."""
        if home.runtime is not None and home.runtime._storage.stale:
            self.runs[home.spec.config_hash][1].not_saved(home.peer)
        if home.condition not in DOWN:
            self._end(home, condition)
        for machine in (one for one in self.machines.values() if one.home is home):
            for further in machine.further_homes:
                self.end_participant(further, condition)

    # What has to hold

    def _seen(self, home: Home, effect: effects.Effect) -> None:
        assert home.participant is not None
        if isinstance(effect, effects.Notify):
            self.say(home, effect.event)
            if isinstance(effect.event, WorkDisputed | DecisionRefused):
                self.problems.append(f"an honest member is accused: {effect.event.sentence}")
        self.watch(home, effect)
        self.runs[home.spec.config_hash][1].before(home.peer, effect, home.participant)

    def _holds(self, home: Home, engine: NumpyEngine) -> None:
        """All members hold the same bits of a commit, also those of a later run that begins with it."""
        if home.participant is None or not engine.commit:
            return
        self.runs[home.spec.config_hash][1].holds(home.participant, engine)
        rules = home.spec.checkpoint
        timeline = timeline_of(home.participant.context.decision.rollbacks, engine.commit, rules.first_timeline)
        is_first = rules.resumed is not None and engine.commit == rules.resumed.commit
        id = rules.resumed if rules.resumed and is_first else CheckpointId(timeline, engine.commit)
        self.held.setdefault(home.name, set()).update(engine.stage.layers)
        self.held_in[home.name] = max(self.held_in.get(home.name, 0), rules.first_timeline)
        digest = engine.parameter_hash()
        if is_first and home.spec.mesh.hands_over:  # its stages are not those of the checkpoint
            return
        if self.weights.setdefault((id, engine.stage.index), digest) != digest:
            self.problems.append(f"{home.name} holds other weights of {id.folder} than others have held")
