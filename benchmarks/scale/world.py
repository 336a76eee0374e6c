"""A large run in virtual time that counts what each participant sends and computes.

- Each control message passes the product's encoder, once for each receiver, and is decoded there. So participants
  share no objects, and no digests. Signatures are Ed25519.
- A participant's messages share its uplink, and leave when the processor has handled the events before them.
- A link forms when it is first used, which takes two round trips.
- Shards take time and compute nothing. Tensors take no bandwidth, but every replica owns a chunk of its average.
- Gossip is replaced by its result: each participant hears of a death or a newcomer within seconds.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from actors.messaging.registry import build_registry
from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.commit_record import SUMMED, StepProfile, Traffic
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.schema import Channel
from actors.steps.protocol import StepProtocol
from actors.steps.recovery.chunking import ChunksInMemory
from actors.steps.shared import effects, events
from actors.steps.shared.arrays import KeptGradient
from actors.steps.shared.shard_jobs import ChunkOf, JobKind, TokensOf
from actors.transport.security.identity import is_signed
from orchestrator.testing.home import Condition
from orchestrator.testing.network import Quality
from tests.worlds.nodes import Node, World
from tests.worlds.steps.world import step_setup

# Each way, and of each participant.
DELAY_S = 0.05
UP_BYTES_PER_S = 20e6 / 8

FRAME_BYTES = 16 + 22
"""A frame's header, and that of a TLS record with its tag."""
COMPUTE_S = 0.2
"""Of one pass of a microbatch through a stage."""
MICROBATCHES = 2
"""Of a step, for each participant."""
GOSSIP_S = (1.0, 3.0)
"""Until a participant hears of a change."""
AVERAGING = (GradientSlice.__name__, events.GradientExported.__name__, events.Resumed.__name__)
"""Events in which chunks of an average are sent and added."""

Participant = Node[StepProtocol]
clock = time.process_time


@dataclass
class StepCosts:
    """From one commit to the next."""

    sent: Counter[str] = field(default_factory=Counter)
    """Participant -> bytes of control messages."""
    seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    """Participant -> processor time, without that for chunks of the average: their number grows with the model."""
    peers: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """Participant -> those with which it has exchanged a message of any kind."""
    messages: Counter[str] = field(default_factory=Counter)
    """This and the next two are by kind of message or event."""
    nbytes: Counter[str] = field(default_factory=Counter)
    work: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    new_links: int = 0
    began_at: float = 0.0
    computed_at: float = 0.0
    """When the step's last pass was computed."""
    committed_at: float = 0.0
    """When the last of those that hold its average knew the commit."""


@dataclass
class _Machine:
    """When the parts of a participant are free, and what its shards hold."""

    processor: float = 0.0
    uplink: float = 0.0
    shards: float = 0.0
    counted: set[int] = field(default_factory=set)


class _Key:
    """Implements `Signatures`. Nothing is checked before the measurement: the first view has a vote of everybody."""

    def __init__(self, world: ScaleWorld) -> None:
        self._world = world
        self._key = Ed25519PrivateKey.from_private_bytes(world.kernel.rng.randbytes(32))
        self.peer_id = self._key.public_key().public_bytes_raw().hex()

    def sign(self, body: bytes) -> bytes:
        return self._key.sign(body)

    def verify(self, peer_id: str, body: bytes, signature: bytes) -> bool:
        return not self._world.commits or is_signed(peer_id, body, signature)


class ScaleWorld(World[StepProtocol]):
    """Every second step, from the second on, loses a participant and gets a newcomer with a ticket.

    Args:
        stages: of the model.
        participants: at the beginning.
        seed: chooses keys, and who is lost.
    """

    def __init__(self, stages: int, participants: int, seed: int = 1) -> None:
        super().__init__(seed, Quality(DELAY_S, 0.0), events.Tick)
        self.setup = step_setup(
            stages,
            steps=1000,
            num_microbatches=MICROBATCHES * participants,
            max_in_flight=2 * stages,
            min_timeout_s=60.0,
            heartbeat_s=2.0,
            validate_every=0,
            smallest_chunk=1 << 16,
            gradient_layouts=(),
        )
        self.costs = [StepCosts()]
        """By step; the last one is under way."""
        self.newcomers: list[Participant] = []
        self.notes: Counter[str] = Counter()
        """Events that participants have reported, by kind."""
        self._registry = build_registry()
        self._encoded: tuple[object, bytes, float] = (None, b"", 0.0)
        """The last message, with its bytes and the time that they took."""
        self._vector = np.ones(2 * -(-participants // stages), np.float32)
        self._machines: defaultdict[str, _Machine] = defaultdict(_Machine)
        self._links: dict[frozenset[str], float] = {}
        """Two participants -> from when their link is up."""
        self._tickets: dict[str, str] = {}
        self._begin([_Key(self) for _ in range(participants)])

    @property
    def commits(self) -> int:
        """Steps that some participant has committed."""
        return len(self.costs) - 1

    # Who takes part

    def _begin(self, keys: list[_Key]) -> None:
        stages = self.setup.stages
        members = tuple(sorted(Voter(key.peer_id, 0, f"home-{n:04}", n % stages) for n, key in enumerate(keys)))
        by_id = {key.peer_id: key for key in keys}
        names = {one.peer_id: one.name for one in members}
        for one in members:
            node = self._start(Voter(one.peer_id, 1, one.name, one.stage), members, by_id[one.peer_id])
            known = node.core.context.peers  # an event for each pair would take longer than all steps
            known.reachable.update(names)
            known.presumed.update(names.keys() - {one.peer_id})
            known.names.update(names)
        for place, one in enumerate(members):
            node = self.nodes[one.peer_id]
            self.kernel.after(0.0, self.deliver, node, 0, events.Tick())
            self._connect(one.peer_id, members[place - 1].peer_id, 0.0)
            self._build(node)

    def _start(self, me: Voter, members: tuple[Voter, ...], key: _Key) -> Participant:
        boundary = max(0, min(me.stage, self.setup.stages - 2))
        traffic = partial(Traffic, {boundary: 1 << 26}, 1 << 28, 1 << 15)
        return self.add(
            me.peer_id, me.name, StepProtocol(self.setup, me, members, traffic, key, self.now, profile=self._profile)
        )

    def _profile(self) -> StepProfile:
        figures: dict[str, Any] = {name: self.kernel.rng.random() for name in SUMMED}
        return StepProfile(**figures, arriving={"home-0000": 0.5}, peak_flops=4e13, peak_memory=1 << 33)

    def _churn(self) -> None:
        rng = self.kernel.rng
        key = _Key(self)
        lost = rng.choice([node for node in self.up() if node not in self.newcomers])
        self.crash(lost, machine=True)
        others = self.up()
        newcomer = self._start(Voter(key.peer_id, 1, f"guest-{len(self.newcomers):03}", -1), (), key)
        self.newcomers.append(newcomer)
        self._tickets[newcomer.peer] = rng.randbytes(16).hex()
        for node in others:
            self._tell(node, rng.uniform(*GOSSIP_S), events.PeerLost(lost.peer, "gossip reports it dead", gone=True))
            self.kernel.after(rng.uniform(*GOSSIP_S), self._announce, node, newcomer)
            self.kernel.after(GOSSIP_S[0], self._announce, newcomer, node)
        self._connect(newcomer.peer, rng.choice(others).peer, self.now + GOSSIP_S[1])

    def _announce(self, node: Participant, other: Participant) -> None:
        if node.condition is Condition.UP and other.condition is Condition.UP:
            presumed = self._links.get(frozenset((node.peer, other.peer)), self.now + 1) > self.now
            self.give(node, events.PeerUp(other.peer, other.name, self._tickets.get(other.peer, ""), presumed))

    def _tell(self, node: Participant, seconds: float, event: object) -> None:
        self.kernel.after(seconds, self.deliver, node, node.generation, event)

    # Counting

    def give(self, node: Participant, event: Any) -> None:
        """Let a participant handle an event, and count the time."""
        began = clock()
        found = node.core.handle(self.now, event)
        self._spend(node, type(getattr(event, "message", event)).__name__, clock() - began)
        if not self.commits:  # the first view is hashed member by member, once in a run
            assert node.core.context.view.digest
        for effect in found:
            self.perform(node, effect)
        self.arm(node)

    def _spend(self, node: Participant, kind: str, seconds: float) -> None:
        if self.commits:
            costs = self.costs[-1]
            machine = self._machines[node.peer]
            costs.seconds[node.peer] += seconds * (kind not in AVERAGING)
            costs.work[kind] += seconds
            machine.processor = max(machine.processor, self.now) + seconds

    def _connect(self, one: str, other: str, at: float) -> float:
        """Return from when a link is up, which is dialled at this time unless it has been before."""
        pair = frozenset((one, other))
        if pair not in self._links:
            self._links[pair] = up = at + 4 * DELAY_S
            self.costs[-1].new_links += 1
            self.kernel.at(up, self._announce, self.nodes[one], self.nodes[other])
            self.kernel.at(up, self._announce, self.nodes[other], self.nodes[one])
        return self._links[pair]

    def _send(self, node: Participant, to: str, message: Any, payload: Any) -> None:
        costs = self.costs[-1]
        machine = self._machines[node.peer]
        target = self.nodes[to]
        costs.peers[node.peer].add(to)
        costs.peers[to].add(node.peer)
        if message.channel is not Channel.CONTROL or not self.commits:
            leaves = max(self.now, machine.processor)
            tensors = (payload.source.read(payload.chunk),) if isinstance(payload, ChunkOf) else payload
            event = events.Received(node.peer, message, ("tokens",) if isinstance(payload, TokensOf) else tensors)
            costs.messages[GradientSlice.__name__] += isinstance(message, GradientSlice)
            self.kernel.at(max(leaves, self._connect(node.peer, to, leaves)) + DELAY_S, self.deliver, target, 0, event)
            return
        if self._encoded[0] is not message:  # the product encodes for each receiver: that is counted, not repeated
            began = clock()
            self._encoded = (message, self._registry.encode(message), clock() - began)
        kind = type(message).__name__
        _, data, seconds = self._encoded
        self._spend(node, kind, seconds)
        nbytes = len(data) + FRAME_BYTES
        costs.sent[node.peer] += nbytes
        costs.nbytes[kind] += nbytes
        costs.messages[kind] += 1
        up = self._connect(node.peer, to, machine.processor)
        machine.uplink = max(machine.uplink, machine.processor) + nbytes / UP_BYTES_PER_S
        self.kernel.at(max(machine.uplink, up) + DELAY_S, self._receive, target, node.peer, data)

    def _receive(self, node: Participant, sender: str, data: bytes) -> None:
        if node.condition is Condition.UP:
            began = clock()
            message = self._registry.decode(data)
            self._spend(node, type(message).__name__, clock() - began)
            self.give(node, events.Received(sender, message, ()))

    def _committed(self, node: Participant, step: int) -> None:
        if step == self.commits:
            self.costs.append(StepCosts(began_at=self.now))
            if self.commits % 2:
                self.kernel.after(1.0, self._churn)
        decision = node.core.context.decision
        if decision.step == step + 1 and node.peer in decision.holders:
            known_at = max(self.now, self._machines[node.peer].processor)
            self.costs[step].committed_at = max(self.costs[step].committed_at, known_at)

    # Effects

    def perform(self, node: Participant, effect: Any) -> None:
        """Carry out an effect."""
        match effect:
            case effects.Send(to, message, payload):
                self._send(node, to, message, payload)
            case effects.Committed(record):
                self._committed(node, record.step)
            case effects.GiveWay():
                self._tell(node, 0.0, events.Resumed())
            case effects.Offload(number, work):
                self._tell(node, 0.0, events.OffloadDone(number, work()))
            case effects.ServeStage() | effects.RestartShards():
                self._build(node)
            case effects.Notify(event):
                self.notes[event.kind] += 1
            case effects.Failed(reason):
                raise self.violation(f"{node.name} gave up: {reason}")
            case _:
                self._use_shards(node, effect)

    def _build(self, node: Participant) -> None:
        length = len(self._vector)
        self._tell(node, 0.5, events.SnapshotsListed(frozenset()))
        self._tell(node, 0.5, events.ShardsReady(_hash(node, 0), 1, True, length, length))

    def _use_shards(self, node: Participant, effect: Any) -> None:
        machine = self._machines[node.peer]
        seconds = 0.02
        answer: events.Event
        match effect:
            case effects.Compute(job):
                seconds = COMPUTE_S * self.kernel.rng.uniform(0.9, 1.1)
                if job.kind in (JobKind.LOSS, JobKind.BACKWARD):
                    machine.counted.add(job.index)
                answer = events.Computed(job, ("tensor",), 2.5, seconds)
                costs = self.costs[-1]
                costs.computed_at = max(costs.computed_at, max(machine.shards, self.now) + seconds)
            case effects.ExportGradient():
                values = KeptGradient(effect.number, 1.0) if effect.alone else self._vector.copy()
                answer = events.GradientExported(effect.step, effect.number, values, frozenset(machine.counted))
            case effects.ApplyUpdate():
                machine.counted.clear()
                answer = events.Applied(effect.step, _hash(node, effect.step + 1))
            case effects.ExportState(commit):
                answer = events.StateExported(commit, ChunksInMemory(self._vector, self.setup.smallest_chunk))
            case effects.StoreChunk():
                answer = events.ChunkStored(effect.commit, effect.chunk, effect.digest, True, effect.peer)
            case effects.LoadState():
                answer = events.StateLoaded(effect.commit, _hash(node, effect.commit))
            case effects.Discard():
                machine.counted.clear()
                return
            case _:
                return
        machine.shards = max(machine.shards, self.now) + seconds
        self._tell(node, machine.shards - self.now, answer)


def _hash(node: Participant, commit: int) -> str:
    """Return as many digits as the hash of real parameters has."""
    return f"{node.core.stage:016x}{commit:016x}"
