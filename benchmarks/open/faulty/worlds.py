"""The small open runs in which bugs are tried. Each keeps its speed without one of its homes."""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from dataclasses import replace
from functools import partial
from typing import Any

from actors.run_events.base import RunEvent
from actors.steps.averaging.messages import GradientSlice
from actors.steps.checks.messages import Recorded
from actors.steps.consensus.commit_record import CommitRecord, StepProfile, Traffic
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.schema import Channel
from actors.steps.open_run.wire.messages import CodecSums, SumTerm
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects, events
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.shard_jobs import Purpose
from benchmarks.open.faulty.outcome import AMOUNTS, TIMES
from benchmarks.open.open_run import OpenRun
from benchmarks.open.world import OpenRunWorld
from orchestrator.open_run.admission.seating import free_seats
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.testing.network import Quality
from sharding.config import AveragingConfig
from tests.worlds.faulty.values import Garbage, garbage
from tests.worlds.steps.open_world import Member, OpenStepWorld
from tests.worlds.steps.passes import PLACES
from tests.worlds.steps.world import HEADER_BYTES

SEED = 9
USUAL_LOSS = 3.0
GARBAGE_LOSS = 12.0
"""The loss of a guess among all tokens."""
SETTINGS = (
    "averaging.interval=4",
    "train.num_microbatches=104",
    "train.validate_every=4",
    "train.validation_microbatches=6",
    "layout.max_model_share=1",
    "public.max_contributors=0",
)
MERGED = 8
"""A simulated microbatch stands for this many."""
CHUNKS = 14
STATE_SHARE = 0.02
"""A newcomer fetches this share of the real bytes, so that it works within three of these short rounds."""
VOTERS = 3
FASTER = 3
MEMORY = 12 * 2**30
CONTROL_BYTES = 100_000
"""What each member sends in a round besides tensors."""


class WatchedWorld(OpenStepWorld):
    """Keeps what the healthy members publish. The loss of a validation follows its activations."""

    def __init__(self, *given: Any, **named: Any) -> None:
        self.subject: Member | None = None
        """The contributor that has the bug, or would have it."""
        self.published: list[RunEvent] = []
        self.course = 0
        """A hash of all passes, events and records so far, and of the messages between healthy members."""
        self.true_sums: Counter[str] = Counter()
        """A kind of bytes, or a field of the profiles -> what all members would have reported without any bug."""
        super().__init__(*given, **named)
        self.network._rng = random.Random(SEED)  # so one more message changes nothing else

    def excuse(self, node: Member) -> None:
        """Let the invariants allow that a member breaks the rules."""
        self.liar = self.invariants._liar = node.name

    def perform(self, node: Member, effect: Any) -> None:
        """Note the effect."""
        kind = type(effect)
        if kind is effects.Failed and node is self.subject:  # its process ends, and the run goes on
            self.kernel.after(0.0, self.fault, "kill", node)
            return
        if kind is effects.Notify and node is not self.subject:
            self.published.append(effect.event)
            self.course = hash((self.course, type(effect.event)))
        elif kind is effects.Compute:
            self.course = hash((self.course, self.now, node.name, effect.job.index))
        elif kind is effects.Send and node is not self.subject and self.nodes.get(effect.to) is not self.subject:
            self.course = hash((self.course, self.now, node.name, effect.to, type(effect.message)))
        super().perform(node, effect)

    def _round_committed(self, record: CommitRecord) -> None:
        self.course = hash((self.course, repr(record)))

    def give(self, node: Member, event: Any) -> None:
        """Give a validation its loss, and drop tensors that do not belong here."""
        if type(event) is events.Computed and event.job.purpose is Purpose.VALIDATE:
            if isinstance(event.job.payload, Garbage):
                event = replace(event, tensors=garbage((PLACES,)), loss=GARBAGE_LOSS)
            elif event.loss != math.inf:  # which stands for weights that were not common
                event = replace(event, tensors=(PLACES,), loss=USUAL_LOSS)
        elif type(event) is events.Received and event.tensors and not self._admits(node, event):
            return
        super().give(node, event)

    def _admits(self, node: Member, event: events.Received) -> bool:
        """Stands for the runtime's `TensorAdmission`, which this world does not have."""
        own = node.core.stage
        theirs = self.nodes[event.peer].core.stage
        match event.message:
            case Recorded(order=order, boundary=boundary):
                return order.stage == own and boundary in (own - 1, own)
            case Forward(stage=stage):
                return stage == own and own in (0, theirs + 1)
            case Backward(stage=stage):
                return stage == own == theirs - 1
            case GradientSlice() | SumTerm():
                return own == theirs
        return True


class LabWorld(OpenRunWorld, WatchedWorld):
    """Its members also report their bytes and their times, as real ones do."""

    def __init__(self, *given: Any, **named: Any) -> None:
        self._unreported: defaultdict[str, Counter[int | Channel]] = defaultdict(Counter)
        """Name -> boundary, or the channel of averages -> bytes."""
        self._profiled_at: defaultdict[str, float] = defaultdict(float)
        super().__init__(*given, **named)

    def _protocol(self, setup: StepSetup, me: Voter, *given: Any, **named: Any) -> StepProtocol:
        members, _, *others = given
        traffic = partial(self._traffic, me.name)
        named["profile"] = partial(self._profile, me.name)
        return StepProtocol(setup, me, members, traffic, *others, **named)

    def _traffic(self, name: str) -> Traffic:
        sent = self._unreported.pop(name, Counter())
        boundary = {number: nbytes for number, nbytes in sent.items() if isinstance(number, int)}
        averaging = sent[Channel.AVERAGING]
        self.true_sums.update(
            boundary_bytes=sum(boundary.values()), averaging_bytes=averaging, control_bytes=CONTROL_BYTES
        )
        return Traffic(boundary, averaging, CONTROL_BYTES)

    def _profile(self, name: str) -> StepProfile:
        seconds = self.now - self._profiled_at[name]
        self._profiled_at[name] = self.now
        machine = self.machines[name]
        profile = machine.profile()
        flops = machine.planned.flops
        profile = replace(
            profile, seconds=seconds, flops=flops * profile.busy, peak_flops=2 * flops, peak_memory=MEMORY
        )
        self.true_sums.update({field: getattr(profile, field) for field in (*TIMES, *AMOUNTS)})
        return profile

    def _round_committed(self, record: CommitRecord) -> None:
        WatchedWorld._round_committed(self, record)

    def bytes_of(self, sender: Member, receiver: str, event: events.Received) -> int:
        """Messages without tensors take no time of a link, so that one more of them shifts no other."""
        if not event.tensors:
            return 0
        message = event.message
        if isinstance(message, Forward | Backward | Recorded) and message.boundary >= len(self.open_run.boundaries):
            return HEADER_BYTES
        if isinstance(message, CodecSums) or (isinstance(message, GradientSlice | SumTerm) and message.chunk >= CHUNKS):
            return HEADER_BYTES  # these runs have no sums
        return super().bytes_of(sender, receiver, event)

    def transferred(
        self, sender: Member, target: Member, generation: int, event: events.Received, nbytes: int, seconds: float
    ) -> None:
        """Count the bytes for the sender's next report."""
        message: Any = event.message
        if isinstance(message, Forward | Backward):
            boundary = sender.core.stage - isinstance(message, Backward)
            if 0 <= boundary < len(self.open_run.boundaries):
                self._unreported[sender.name][boundary] += nbytes
        elif message.channel is Channel.AVERAGING:
            self._unreported[sender.name][Channel.AVERAGING] += nbytes
        super().transferred(sender, target, generation, event, nbytes, seconds)

    def free_seats(self) -> int:
        """Return the seats that the door would offer if the reserved stage were faster, so that homes are lacking."""
        config = self.open_run.config
        status = self.door._status()
        participants = [
            replace(one, tokens_per_s=FASTER * one.tokens_per_s) if one.stage in config.layout.reserved else one
            for one in status.participants
        ]
        return free_seats(config, replace(status, participants=tuple(participants)))

    def needed_mbps(self) -> float:
        """Return the uplink that the door asks of newcomers."""
        return self.door._door.needed_mbps


def _equal_homes(run: OpenRun) -> list[PlannedParticipant]:
    return [home for home in run.homes if "fibre-4080" in home.name]


def _small_run(layers: list[int], *settings: str) -> OpenRun:
    shape = [f"layout.stages={len(layers)}", f"model.num_layers={sum(layers)}", f"layout.layers_per_stage={layers}"]
    run = OpenRun.shipped([*shape, *SETTINGS, *settings]).merged(MERGED)
    stages = [replace(sizes, chunks=CHUNKS, state=STATE_SHARE * sizes.state) for sizes in run.stages]
    return replace(run, setup=replace(run.setup, committee_size=VOTERS), stages=stages, sums=0, state_chunks=8)


def _settled(world: WatchedWorld) -> WatchedWorld:
    """Run until all homes have had work in two rounds."""
    for _ in range(12):
        world.next_round()
        records = [decision.record for _, decision in world.rounds[-2:]]
        if all(record and record.work.get(node.name) for record in records for node in world.contributors):
            return world
    raise world.violation("the homes get no work")


def two_stages() -> WatchedWorld:
    """The open stage has a card of the lab, four homes and two holders. The reserved one has a card."""
    run = _small_run([13, 6])
    groups = [[run.cards[0], *_equal_homes(run)[:4]], [run.cards[1]]]
    return _settled(LabWorld.with_seats(run, groups, seed=SEED, has_door=True))


def three_stages() -> WatchedWorld:
    """Homes are neighbours: both open stages have a card and three homes. A tenth of the work is checked."""
    run = _small_run([13, 13, 6], "consensus.check_share=0.1")
    homes = _equal_homes(run)
    groups = [[run.cards[0], *homes[:3]], [run.cards[1], *homes[3:6]], [run.cards[2]]]
    return _settled(LabWorld.with_seats(run, groups, seed=SEED, has_door=True))


def without_flowing() -> WatchedWorld:
    """An open run with `averaging.flowing` at its default: a founder and four homes in the first of two stages."""
    averaging = AveragingConfig(2, growth=0)
    sizes = {"num_microbatches": 20, "validate_every": 2, "validation_microbatches": 10}
    world = WatchedWorld(SEED, [1, 1], averaging=averaging, quality=Quality(0.02, 0.0), **sizes)
    world.shards.job_seconds = lambda job: 0.3
    world.next_round()
    world.contribute(4)
    return _settled(world)
