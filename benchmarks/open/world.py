"""An open run in virtual time: the real step protocol and door, on the simulated network, with the planner's seconds.

    python -m benchmarks.open.world [--no-downlinks] [--rounds N] [section.key=value ...]

prints the profiles of clean rounds of the shipped run. Each machine has its own card, host and links, and knows their
speeds only by measuring. How the run is scaled down:

- The model is the exact one, whose losses are all equal. Its tensors only stand for their bytes.
- A chunk of an average stands for up to eight real ones, and as many times fewer are under way. A state has 256.
- Gossip is replaced by its result. A message without tensors has 300 bytes.
"""

from __future__ import annotations

import argparse
import gc
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from itertools import count
from typing import Any, Self

import numpy as np

from actors.shards.recompute import cost_of
from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.checks.messages import Recorded
from actors.steps.consensus.commit_record import CommitRecord, StepProfile
from actors.steps.consensus.committed_view import Voter
from actors.steps.open_run.wire.messages import CodecSums, SumTerm
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.protocol import StepProtocol
from actors.steps.recovery.chunking import ChunksInMemory
from actors.steps.recovery.transfer_messages import StateChunk, TransferKind
from actors.steps.shared import effects, events
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.shard_jobs import COUNTED, JobKind, Purpose
from actors.transport.links.busy_time import BusyTime, DownloadTime, LineTime
from benchmarks.open.open_run import OpenRun, ShardSeconds
from benchmarks.open.round_profile import LAB, RoundProfile, RoundRecorder
from benchmarks.open.world_door import WorldDoor
from orchestrator.planning.layouts import host_time
from orchestrator.planning.layouts.forecasts import HANDLING_S
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.testing.home import Condition
from orchestrator.testing.network import Quality, Site
from sharding.codecs.gradient_layout import GradientLayout
from sharding.codecs.learning_steps import collects_sums
from sharding.plan.memory import FP32
from tests.worlds.steps.exact_model import LENGTH, Engine, FlowingModel
from tests.worlds.steps.open_world import Member, OpenStepWorld
from tests.worlds.steps.shards import ShardEffect
from tests.worlds.steps.world import HEADER_BYTES

MBIT = HomeConnection.of_mbps(1, 1, 0).up
"""The bytes of messages that a megabit carries."""
SUSPICION_S = (15.0, 25.0)
"""After this time, a member hears that a silent one is dead."""
BUILT_EVERY_S = 5.0
"""Shards become ready at multiples of this, so that those who come together join by few of the costly decisions."""
SHARES_EVERY = 8
"""A real profiler computes `LineTime.own_share` for every job. It changes slowly."""
TOKEN_BYTES = 8
"""An id and its label."""
GROUP = "site-lab"
OLD_AGE = 10_000
"""After so many steps, the spans between a codec's sums have stopped growing."""
GC_THRESHOLD = 200_000
"""A world has millions of long-lived objects."""


class _WholeMessages(BusyTime):
    """A real line is timed in small pieces. A whole message may have begun before others that have ended earlier."""

    def __init__(self) -> None:
        super().__init__()
        self._spans: deque[tuple[float, float]] = deque(maxlen=64)

    def add(self, began: float, ended: float) -> float:
        """Add an interval, and return the seconds that it adds."""
        covered_s = 0.0
        while self._spans and self._spans[-1][1] >= began:
            first, last = self._spans.pop()
            covered_s += last - first
            began = min(began, first)
        self._spans.append((began, ended))
        added_s = max(0.0, ended - began - covered_s)
        self.seconds += added_s
        return added_s


class _Uploads(LineTime, _WholeMessages):
    """Of a simulated machine."""


class _Downloads(DownloadTime, _WholeMessages):
    """Of a simulated machine."""


@dataclass
class _Machine:
    """What the world knows of a member beside its protocol and its shards."""

    planned: PlannedParticipant
    seconds: Callable[[int], ShardSeconds]
    """Takes a stage."""
    uploads: _Uploads = field(default_factory=_Uploads)
    downloads: _Downloads = field(default_factory=_Downloads)
    uploading_s: float = 0.0
    """The time that passes have taken of its uplink since its last job."""
    downloading_s: float = 0.0
    own_shares: tuple[float, float] = (1.0, 1.0)
    """The parts of these times that slow peers do not explain."""
    jobs: int = 0
    computing_s: float = 0.0
    """The time of its passes since its last profile."""
    profiled: tuple[float, float] = (0.0, 0.0)
    """The time of its uplink and its downlink at that profile."""
    host_free_at: float = 0.0
    fresh: set[tuple[int, int]] = field(default_factory=set)
    """Step and index of the forward passes since its last inner step."""
    sums: set[tuple[int, ...]] = field(default_factory=set)
    """Attempt and number of the chunks whose sum it has."""

    def profile(self) -> StepProfile:
        """Return what a participant's profiler measures of its links in a round."""
        up = self.uploads.bytes_per_s()
        down = self.downloads.limit_bytes_per_s()
        profile = StepProfile(
            seconds=1.0,
            forward=self.computing_s,
            up_bytes_per_s=up,
            down_bytes_per_s=down,
            sending=self.uploads.seconds - self.profiled[0],
            receiving=self.downloads.seconds - self.profiled[1],
        )
        self.computing_s = 0.0
        self.profiled = (self.uploads.seconds, self.downloads.seconds)
        self.uploads.fade()
        self.downloads.fade()
        return profile


class OpenRunWorld(OpenStepWorld):
    """The lab begins the run. `door.come` lets homes ask for a seat, and `seat` starts one without asking.

    Args:
        run: its settings, machines, bytes and seconds.
        seed: replays everything.
        downlinks: whether they limit anything.
        founders: the lab's cards in each stage; by default those of the config.
    """

    def __init__(
        self,
        run: OpenRun,
        seed: int = 1,
        downlinks: bool = True,
        founders: Sequence[int] = (),
    ) -> None:
        self.open_run = run
        self.machines: dict[str, _Machine] = {}
        """By the name of the member, as are the next three."""
        self.admitted_at: dict[str, float] = {}
        self.worked_at: dict[str, float] = {}
        """When it has first counted a microbatch."""
        self.part_factors: dict[str, float] = {}
        """The factor by which its next part of an average is wrong."""
        self.profiles: list[RoundProfile] = []
        """One for each of `rounds`."""
        self._age = 0
        """The steps that the codec has behind it at step 0."""
        self._has_downlinks = downlinks
        self._sites: dict[str, Site] = {}
        stages = len(run.stages)
        self._sum_chunks = math.ceil(run.sums / run.setup.values_per_element)
        layouts = tuple(
            GradientLayout(((1, sizes.chunks),), self._sum_chunks * ((stage > 0) + (stage < stages - 1)))
            for stage, sizes in enumerate(run.stages)
        )
        simulated: dict[str, Any] = {"smallest_chunk": 1, "steering": None, "learning_rate": lambda step: 0.1}
        setup = replace(run.setup, group=GROUP, gradient_layouts=layouts, **simulated)
        founders = founders or [setup.layout.replicas] * stages
        super().__init__(seed, founders, setup=setup, quality=Quality(HANDLING_S, 0.0), make=self._protocol)
        self.invariants.model = FlowingModel(setup.num_microbatches, has_sums=False)
        self.peers.suspicion_s = SUSPICION_S
        self.shards.job_seconds = lambda job: 1.0
        self.shards.seconds_of = self._seconds_of
        largest = max(sizes.parameters for sizes in run.stages)
        self._build_s = host_time.BUILD_S * largest
        self.shards.load_s = host_time.LOAD_S * largest
        self.storage.stage_s = 2 * host_time.WRITE_S * largest
        lab = self._add_site(LAB, run.lab.internet, run.lab.network.up)
        cards = iter(run.cards)
        for node in sorted(self.nodes.values(), key=lambda node: (node.core.stage, node.name)):
            self.network.place(node.peer, lab)
            self.peers.groups[node.peer] = GROUP
            self._add_machine(node.name, run.holder if node.peer in self._holders else next(cards))
        self._recorder = RoundRecorder(self.now, self._sites.values())

    @classmethod
    def as_planned(cls, run: OpenRun, seed: int = 1, downlinks: bool = True) -> OpenRunWorld:
        """Return `with_seats` for the machines and stages of the run's plan."""
        return cls.with_seats(run, run.planned_seats(), seed, downlinks)

    @classmethod
    def with_seats(
        cls,
        run: OpenRun,
        groups: Sequence[Sequence[PlannedParticipant]],
        seed: int = 1,
        downlinks: bool = True,
        growth: float = 0.0,
        has_door: bool = False,
    ) -> Self:
        """Return an old run with these machines in each stage, after a round of one step that has measured them.

        Nobody moves or gets the extra checks of a newcomer. Later rounds are whole, unless `growth` is given as in
        `averaging`. With `has_door`, the homes have their tickets from the door, which can send them away.
        """
        setup = run.with_rounds(growth=growth or run.setup.averaging.interval).setup
        setup = replace(
            setup, layout=replace(setup.layout, guests_choose_stage=True, rebalance=False), watches_joiners=False
        )
        founders = [sum(machine.lab is not None for machine in group) for group in groups]
        world = cls(replace(run, setup=setup), seed, downlinks, founders)
        world.collect_sums_in(-1)
        world.until(lambda: all(node.core.started and node.core.commit == 0 for node in world.up()))
        seat = world.door.let_in if has_door else world.seat
        for stage, group in enumerate(groups):
            for home in (machine for machine in group if machine.lab is None):
                seat(home, stage)
        world.next_round()
        return world

    def _protocol(self, setup: StepSetup, me: Voter, *given: Any, **named: Any) -> StepProtocol:
        named["profile"] = lambda: self.machines[me.name].profile()
        return StepProtocol(setup, me, *given, **named)

    # Machines and sites

    @cached_property
    def door(self) -> WorldDoor:
        """It opens when it is first used."""
        return WorldDoor(self, self.open_run.config, self.seat)

    def seat(self, home: PlannedParticipant, stage: int = -1, name: str = "") -> Member:
        """Start a contributor. It gets the stage that it asks for only with `layout.guests_choose_stage`."""
        name = name or f"c{len(self.contributors)}"
        self._add_machine(name, home)
        self.admitted_at[name] = self.now
        node = self._add_stranger(name, stage)
        self.network.place(node.peer, self._add_site(name, home.connection))
        self.peers.introduce(node)
        return node

    def _add_machine(self, name: str, planned: PlannedParticipant) -> None:
        self.machines[name] = _Machine(planned, cache(lambda stage: self.open_run.seconds(stage, planned)))

    def _add_site(self, name: str, connection: HomeConnection, inside: float = math.inf) -> Site:
        """Between two sites, a round trip takes the mean of theirs, as in the planner."""
        down = connection.down if self._has_downlinks else math.inf
        site = self._sites[name] = self.network.add_site(name, connection.up, down, connection.delay_s / 2, inside)
        return site

    def site(self, name: str) -> Site:
        """Return that of a contributor, or else the lab's. The rates of its links may be changed at any time."""
        return self._sites.get(name) or self._sites[LAB]

    def switch_off(self, node: Member, seconds: float = 0.0) -> None:
        """Cut a machine's power, so that only its silence tells the others. With `seconds`, it comes back."""
        self.crash(node, machine=True)
        self.peers.review()
        if seconds:
            self.kernel.after(seconds, partial(self.restart, node, memory=True))

    def sleep(self, node: Member, seconds: float) -> None:
        """Stop a machine with its shards."""
        self.fault("freeze-shard", node, seconds)
        self.fault("freeze", node, seconds)

    def collect_sums_in(self, step: int) -> None:
        """Make the codec so old that it learns as seldom as it ever will, and does so from this step."""
        self._age = next(age for age in count(OLD_AGE) if collects_sums(self.open_run.config.averaging, age + step))

    def change_setup(self, **changes: Any) -> None:
        """Change the settings of all members between two rounds, as `tessera set` would."""
        self.setup = replace(self.setup, **changes)
        for node in self.nodes.values():
            node.core.context.setup = self._setup_of(node.name)

    # Rounds

    def speed(self, rounds: int = 1) -> float:
        """Return the counted tokens/s of the last rounds."""
        last = self.profiles[-rounds:]
        return sum(profile.tokens for profile in last) / sum(profile.seconds for profile in last)

    def _round_committed(self, record: CommitRecord) -> None:
        self.profiles.append(self._recorder.profile(self.now, record.tokens, self._sites.values()))
        self._recorder = RoundRecorder(self.now, self._sites.values())

    # Seconds

    def _seconds_of(self, node: Member, effect: ShardEffect, usual: float) -> float:
        stage = node.core.stage
        machine = self.machines[node.name]
        seconds = machine.seconds(stage)
        match effect:
            case effects.Compute(job) if job.kind is JobKind.BACKWARD:  # an inner step makes it repeat the forward pass
                return seconds.backward + seconds.forward * ((job.step, job.index) not in machine.fresh)
            case effects.Compute(job) if job.kind is JobKind.LOSS:
                return seconds.forward + seconds.backward
            case effects.Compute(job):
                machine.fresh.add((job.step, job.index))
                return 0.0 if job.kind is JobKind.WEIGHTS else seconds.forward
            case effects.Recompute():
                swaps = effect.common and self.shards.engines[node.peer].inner_steps > 0
                swap_s = swaps * host_time.SWAP_S * self.open_run.stages[stage].parameters
                return cost_of(effect) * (seconds.forward + seconds.backward) + swap_s
            case effects.InnerStep():
                machine.fresh.clear()
                return seconds.inner_step
            case effects.ExportGradient():
                self._recorder.first_export_at = min(self._recorder.first_export_at, self.now)
                return seconds.export
        machine.sums.clear()
        return seconds.outer_step

    def _on_host(
        self, node: Member, message: GradientSlice, values: Any, then: Callable[[], None], sends: bool
    ) -> None:
        """One core works on one chunk after the other. A sum is rounded once, and only by its owner."""
        machine = self.machines[node.name]
        stage = node.core.stage
        seconds = machine.seconds(stage)
        if message.phase is AllReducePhase.GATHER:
            chunk = (message.slot, message.ballot, message.number, message.chunk)
            vector_s = 0.0 if chunk in machine.sums else seconds.decode + sends * seconds.encode
            machine.sums.add(chunk)
        else:
            vector_s = seconds.encode if sends else seconds.decode + seconds.clip
        chunks = self.open_run.stages[stage].chunks
        is_empty = message.chunk >= chunks and not values.any()
        machine.host_free_at = max(self.now, machine.host_free_at) + (0.0 if is_empty else vector_s / chunks)
        self.kernel.at(machine.host_free_at, self._when_running, node, node.generation, then)

    def _when_running(self, node: Member, generation: int, then: Callable[[], None]) -> None:
        if node.generation == generation and node.condition is Condition.UP:
            then()
        elif node.generation == generation and node.condition is Condition.PAUSED:
            self.kernel.after(1.0, self._when_running, node, generation, then)

    # Bytes

    def bytes_of(self, sender: Member, receiver: str, event: events.Received) -> int:
        """Return the size that a message has in the real run."""
        run = self.open_run
        message = event.message
        if not event.tensors:
            return HEADER_BYTES
        if isinstance(message, Forward | Backward | Recorded):
            if message.boundary < 0:
                return TOKEN_BYTES * self.setup.tokens_per_microbatch
            is_gradient = message.is_gradient if isinstance(message, Recorded) else isinstance(message, Backward)
            boundary = run.boundaries[message.boundary]
            return round(boundary.backward if is_gradient else boundary.forward)
        sizes = run.stages[sender.core.stage]
        if isinstance(message, StateChunk) and message.part is TransferKind.STATE:
            return math.ceil(sizes.state / run.state_chunks)
        if isinstance(message, CodecSums):
            return FP32 * run.sums // self._sum_chunks
        is_fetched = isinstance(message, StateChunk) and message.part is TransferKind.AVERAGE
        if not (is_fetched or isinstance(message, GradientSlice | SumTerm)):
            return super().bytes_of(sender, receiver, event)
        nbytes = sizes.part / sizes.chunks
        if message.chunk >= sizes.chunks:  # type: ignore[attr-defined]
            nbytes = FP32 * run.sums / self._sum_chunks if event.tensors[0].any() else 0.0
        if isinstance(message, SumTerm):  # as few chunks are checked as in the real run, so they have their real size
            own_bytes = FP32 * sizes.parameters / sizes.chunks
            nbytes = (own_bytes if message.peer == sender.peer else nbytes) / self.setup.chunk_scale
        return HEADER_BYTES + round(nbytes)

    def transferred(
        self, sender: Member, target: Member, generation: int, event: events.Received, nbytes: int, seconds: float
    ) -> None:
        """Both ends measure their links. A sleeping machine's messages wait for it."""
        if sender.condition is Condition.PAUSED:
            self.kernel.after(1.0, self.transferred, sender, target, generation, event, nbytes, seconds)
            return
        now = self.kernel.now
        kind = _kind_of(event.message)
        sites = self.network.sites
        self._recorder.carried[sites[sender.peer], sites[target.peer], kind] += nbytes
        source = self.machines[sender.name]
        sink = self.machines[target.name]
        uploaded_s = source.uploads.seconds
        downloaded_s = sink.downloads.seconds
        if kind != "fetched":
            source.uploads.add_transfer(target.peer, nbytes, now - seconds, now)
        sink.downloads.add_transfer(sender.peer, nbytes, now - seconds, now)
        if kind in ("passes", "checks"):
            source.uploading_s += source.uploads.seconds - uploaded_s
            sink.downloading_s += sink.downloads.seconds - downloaded_s
        super().transferred(sender, target, generation, event, nbytes, seconds)

    # The exact model's few values in the place of a stage's

    def perform(self, node: Member, effect: Any) -> None:
        """Slices wait for the host, and averages and states shrink to the exact model's."""
        kind = type(effect)
        if kind is effects.Send and type(effect.message) is GradientSlice:
            self._on_host(node, effect.message, effect.payload[0], partial(super().perform, node, effect), sends=True)
            return
        if kind is effects.ApplyUpdate:
            effect = replace(effect, average=effect.average[:LENGTH])
        elif kind is effects.LoadState:
            engine = self.shards.engines[node.peer]
            engine.fetched = {chunk: values for chunk, values in engine.fetched.items() if chunk <= LENGTH}
        super().perform(node, effect)

    def give(self, node: Member, event: Any) -> None:
        """Slices wait for the host, and checkpoints for the lab's uplink. Parts and states grow to their chunks."""
        kind = type(event)
        if kind is events.Received:
            if type(event.message) is GradientSlice:
                self._on_host(node, event.message, event.tensors[0], partial(super().give, node, event), sends=False)
                return
        elif kind is events.Computed:
            event = self._measured(node, event)
        elif kind is events.GradientExported:
            event = self._with_part(node, event)
        elif kind is events.StateExported:
            state = self.shards.engines[node.peer].state()
            event = replace(event, state=ChunksInMemory(np.pad(state, (0, self.open_run.state_chunks - len(state))), 1))
        elif kind is events.ShardsReady:
            ready = partial(self._built, node, self.shards.engines[node.peer], event)
            at = BUILT_EVERY_S * math.ceil((self.now + self._build_s) / BUILT_EVERY_S)
            self.kernel.at(at, self._when_running, node, node.generation, ready)
            return
        elif kind is events.PartSaved:
            saved = partial(self._when_running, node, node.generation, partial(super().give, node, event))
            self.network.transfer(node.peer, "store", self._saved_bytes(node), lambda seconds: saved())
            return
        super().give(node, event)

    def _built(self, node: Member, engine: Engine, event: events.ShardsReady) -> None:
        if self.shards.engines[node.peer] is engine:
            length = self.setup.gradient_layouts[node.core.stage].length
            chunks = self.open_run.state_chunks
            super().give(node, replace(event, initial=not self.rounds, gradient_length=length, state_length=chunks))

    def _saved_bytes(self, node: Member) -> float:
        """The founders of a stage write equal parts of it. Holders have no moments."""
        stage = node.core.stage
        sizes = self.open_run.stages[stage]
        founders = sum(other.core.stage == stage and other not in self.contributors for other in self.up())
        return self.open_run.saved_share * (sizes.state + sizes.moments * (node.peer not in self._holders)) / founders

    def _measured(self, node: Member, event: events.Computed) -> events.Computed:
        job = event.job
        stage = node.core.stage
        recorder = self._recorder
        recorder.computed_s[stage, node.name] += event.seconds
        if job.kind in COUNTED:
            self.worked_at.setdefault(node.name, self.now)
        elif stage == 0 and job.purpose is Purpose.TRAIN:
            recorder.first_pass_at = min(recorder.first_pass_at, self.now)
            recorder.last_entry_at = self.now
        machine = self.machines[node.name]
        if machine.jobs % SHARES_EVERY == 0:
            machine.own_shares = machine.uploads.own_share(), machine.downloads.own_share()
        machine.jobs += 1
        up_s = machine.uploading_s * machine.own_shares[0]
        down_s = machine.downloading_s * machine.own_shares[1]
        machine.computing_s += event.seconds
        machine.uploading_s = machine.downloading_s = 0.0
        return events.Computed(
            job, event.tensors, 1.0, event.seconds, up_s, down_s, event.size, not_finite=event.not_finite
        )

    def _with_part(self, node: Member, event: events.GradientExported) -> events.GradientExported:
        """The sums depend on the microbatches, so the sides of a boundary differ if one has dropped some."""
        layout = self.setup.gradient_layouts[node.core.stage]
        averaging = self.open_run.config.averaging
        places = (divmod(number, self.setup.num_microbatches) for number in event.counted)
        total = sum(
            1 + index % 7 for place, index in places if collects_sums(averaging, self._age + event.step + place)
        )
        assert isinstance(event.values, np.ndarray)
        part = np.resize(event.values, layout.parameters) * np.float32(self.part_factors.pop(node.name, 1.0))
        values = np.concatenate([part, np.full(layout.sums, total * 2.0**-20, np.float32)])
        return replace(event, values=values, squares=float(np.square(values, dtype=np.float64).sum()))


_KINDS = {Forward: "passes", Backward: "passes", Recorded: "checks", SumTerm: "terms", StateChunk: "fetched"}


def _kind_of(message: Any) -> str:
    if type(message) is GradientSlice:
        return "sums" if message.phase is AllReducePhase.GATHER else "parts"
    return _KINDS.get(type(message), "handed on")


def main() -> None:
    """Print the profiles of clean rounds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("settings", nargs="*")
    parser.add_argument("--no-downlinks", action="store_true")
    parser.add_argument("--rounds", type=int, default=2, help="after the first one, which has a single step")
    given = parser.parse_args()
    gc.set_threshold(GC_THRESHOLD)
    run = OpenRun.shipped(given.settings)
    world = OpenRunWorld.as_planned(run, downlinks=not given.no_downlinks)
    for _ in range(given.rounds):
        world.next_round()
        print(world.profiles[-1], flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
