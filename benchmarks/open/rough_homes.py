"""A lab and its contributors in virtual time, with the real step protocol and the bytes of a plan.

Activations, checks, averages and states all take their sender's uplink. All homes are equal. All founders share
1 Gbit/s to the internet, and reach each other for free. States get only what the rest leaves of an uplink.

How the run is scaled down:

- A smaller world has fewer microbatches in a step, each so much larger and slower.
- An average has 300 chunks, and not about 2,500. A state has 650.
- Gossip is replaced by its result, and heartbeats come every 4 s, not 2 s. Other messages take no bandwidth.
- A world without checks takes half the processor time. Their mean bytes are then added to the activations.
- The model is the exact one, whose losses are all equal.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast
from unittest.mock import patch

import numpy as np

from actors.steps.averaging import allreduce
from actors.steps.averaging.messages import GradientSlice, SumTerm
from actors.steps.checks import witness
from actors.steps.consensus.commit_record import StepProfile
from actors.steps.consensus.committed_view import Voter
from actors.steps.core import arrays, effects, events
from actors.steps.core.setup import ConsensusConfig, LostStagePolicy, StepSetup
from actors.steps.core.shard_jobs import COUNTED, ChunkOf, TokensOf
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.protocol import StepProtocol
from actors.steps.schema.message import Channel, Message
from actors.steps.state_transfer.chunks import ChunksInMemory
from actors.steps.state_transfer.messages import StateChunk, TransferKind
from actors.transport.emulation.shaping import OVERHEAD
from actors.transport.links.busy_time import LineTime
from benchmarks.open.flow_world import Member, OpenStepWorld
from benchmarks.open.predicted import PlanNumbers
from orchestrator.simulation.kernel import Kernel
from orchestrator.simulation.network import Quality
from orchestrator.simulation.steps.exact_model import LENGTH
from orchestrator.simulation.world import Condition
from sharding.config import AveragingConfig

MBIT = 125e3 / OVERHEAD
"""The bytes of messages that a megabit carries."""
HOME_UP = 20 * MBIT
HOME_DOWN = 200 * MBIT
LAB_UP = 1000 * MBIT
DELAY_S = 0.025
SUSPICION_S = (15.0, 25.0)
"""After this time, a member hears that a silent one is dead."""

CHECK_SHARE = 0.02
HOLDER_SLOWDOWN = 50.0
"""A holder computes on its processor."""

AVERAGE_CHUNKS = 300
STATE_CHUNKS = 650
TERM_BYTES = 250e3
"""The mean size of a term that a checker gets, with chunks of their real size."""


@dataclass(frozen=True)
class Sizes:
    """The layout of a world, and the bytes and seconds of its work. Tuples have a value for each stage."""

    homes: int
    founder_cards: int
    microbatches: int
    """Those of a step."""
    max_in_flight: int
    interval: int
    forward_bytes: float
    """The activation of a microbatch at a boundary."""
    backward_bytes: float
    microbatch_s: tuple[float, ...]
    inner_step_s: float
    average_bytes: tuple[float, ...]
    state_bytes: tuple[float, ...]
    home_up: float = HOME_UP
    home_down: float = HOME_DOWN

    @property
    def stages(self) -> int:
        """Their number."""
        return len(self.microbatch_s)

    @classmethod
    def of(cls, plan: PlanNumbers) -> Sizes:
        """Return those of a plan."""
        return cls(
            homes=sum(plan.replicas[:-1]),
            founder_cards=plan.replicas[-1],
            microbatches=plan.microbatches,
            max_in_flight=plan.max_in_flight,
            interval=plan.interval,
            forward_bytes=plan.forward_bytes,
            backward_bytes=plan.backward_bytes,
            microbatch_s=plan.microbatch_s,
            inner_step_s=plan.update_s,
            average_bytes=plan.average_bytes,
            state_bytes=plan.state_bytes,
            home_up=plan.home_up,
            home_down=plan.home_down,
        )

    def smaller(self, stages: int, replicas: int, microbatches: int) -> Sizes:
        """Return a world of middle stages, whose replicas have the same work in this many microbatches a step."""
        middle = self.stages // 2
        larger = self.microbatches * (self.stages - 1) / self.homes / microbatches
        return replace(
            self,
            homes=(stages - 1) * replicas,
            founder_cards=replicas,
            microbatches=microbatches * replicas,
            max_in_flight=4 * stages,
            forward_bytes=larger * self.forward_bytes,
            backward_bytes=larger * self.backward_bytes,
            microbatch_s=(larger * self.microbatch_s[middle],) * stages,
            average_bytes=(self.average_bytes[middle],) * stages,
            state_bytes=(self.state_bytes[middle],) * stages,
        )


@contextmanager
def scaled_chunks() -> Iterator[None]:
    """Make each element a chunk. A replica then has a twelfth of an average under way, as in a real run."""
    with patch.object(arrays, "CHUNK", 1), patch.object(allreduce, "WINDOW", 4):
        yield


class Uplink:
    """Sends one message after the other. Those in the background get the time in which nothing else waits."""

    def __init__(self, kernel: Kernel, rate: float) -> None:
        self._kernel = kernel
        self.rate = rate
        self._queue: deque[tuple[float, Callable[[], None]]] = deque()
        self._background: deque[tuple[float, Callable[[], None]]] = deque()
        self._busy_s = 0.0

    def send(self, nbytes: float, sent: Callable[[], None], *, background: bool) -> None:
        """Call `sent` when these bytes have left."""
        queue = self._background if background else self._queue
        queue.append((nbytes, sent))
        if len(queue) == 1:
            self._begin(background)

    def _begin(self, background: bool) -> None:
        seconds = (self._background if background else self._queue)[0][0] / self.rate
        if not background:
            self._busy_s += seconds
        self._kernel.after(seconds, self._end, background, self._busy_s)

    def _end(self, background: bool, busy_before: float) -> None:
        if background and self._busy_s > busy_before:
            self._kernel.after(self._busy_s - busy_before, self._end, background, self._busy_s)
            return
        queue = self._background if background else self._queue
        _, sent = queue.popleft()
        if queue:
            self._begin(background)
        sent()


class RoughHomes(OpenStepWorld):
    """Contributors have all cards of the open stages, and founders those of the last one. Use `scaled_chunks`.

    Args:
        sizes: of the run.
        changes: to the setup, and `founders` with the cards of each stage.
    """

    homes_measure = False
    """Whether homes, too, know their uplinks only by measuring."""

    def __init__(self, sizes: Sizes, seed: int = 1, **changes: Any) -> None:
        self.sizes = sizes
        self._is_timed = False
        self._uplinks: dict[str, Uplink] = {}
        self._lines: defaultdict[str, LineTime] = defaultdict(LineTime)
        self._uploading_s: defaultdict[str, float] = defaultdict(float)
        self._downloaded_at: defaultdict[str, float] = defaultdict(float)
        self.boundary_s: defaultdict[str, float] = defaultdict(float)
        """Contributor -> the time for which its uplink has carried activations, gradients and checks."""
        self.part_factors: dict[str, float] = {}
        """Member -> the factor by which its next part of an average is wrong."""
        self.worked_at: dict[str, float] = {}
        """Member -> when it has first counted a microbatch."""
        changes.setdefault("max_in_flight", sizes.max_in_flight)
        changes.setdefault("averaging", AveragingConfig(sizes.interval, growth=sizes.interval, flowing=True))
        changes.setdefault("consensus", ConsensusConfig(check_share=CHECK_SHARE))
        settings: dict[str, Any] = {
            "quality": Quality(DELAY_S, 0.0),
            "make": self._protocol,
            "num_microbatches": sizes.microbatches,
            "tokens_per_microbatch": 4096,
            "checkpoint_interval": 257,
            "snapshot_interval": 256,
            "on_stage_lost": LostStagePolicy.ROLLBACK,
            "validate_every": 0,
            "min_timeout_s": 40.0,
            "heartbeat_s": 4.0,
            "smallest_chunk": 1,
            "gradient_layouts": (),
            "part_bytes": round(max(sizes.average_bytes[:-1])),
        }
        founders = changes.pop("founders", [0] * (sizes.stages - 1) + [sizes.founder_cards])
        super().__init__(seed, founders, **settings | changes)
        # A check sends four tensors, and a pass two.
        self._with_checks = 1.0 if self.setup.consensus.check_share else 1 + 2 * CHECK_SHARE
        self.peers.suspicion_s = SUSPICION_S
        schedule = schedule_of(self.setup.train)
        self.shards.job_seconds = lambda job: sizes.microbatch_s[1] * schedule.cost(job.kind)
        self.shards.stage_factors = {
            stage: seconds / sizes.microbatch_s[1] for stage, seconds in enumerate(sizes.microbatch_s)
        }
        self._gather(sizes.homes)

    def _gather(self, contributors: int) -> None:
        """The first round has a single step, during which the contributors come. Its bytes take no time."""
        self.until(lambda: all(node.core.started for node in self.up()))
        self.contribute(contributors)
        with patch.object(witness, "WATCHED_STEPS", 0):  # a clean round must not have the extra checks of newcomers
            self.next_round()
        self._is_timed = True
        self.shards.inner_step_s = self.sizes.inner_step_s
        for node in self.up():
            self._slow_if_holder(node)

    def _slow_if_holder(self, node: Member) -> None:
        if self._is_timed and node.core.context.process.spare:
            self.shards.engines[node.peer].speed = HOLDER_SLOWDOWN

    def _protocol(self, setup: StepSetup, me: Voter, *given: Any, **named: Any) -> StepProtocol:
        """It reports the rate of its uplink, as a participant's profiler does."""
        named["profile"] = lambda: StepProfile(seconds=1.0, up_bytes_per_s=self._measured_uplink(me.name))
        return StepProtocol(setup, me, *given, **named)

    def _measured_uplink(self, name: str) -> float:
        """A founder does not know the lab's link. It sees only how fast its own messages leave."""
        if name[0] == "c" and not self.homes_measure:
            return self.uplink(name).rate
        rate = self._lines[name].bytes_per_s()
        self._lines[name].fade()
        return rate

    def uplink(self, name: str) -> Uplink:
        """Return a member's link to the internet."""
        owner = name if name[0] == "c" else "lab"
        if owner not in self._uplinks:
            self._uplinks[owner] = Uplink(self.kernel, LAB_UP if owner == "lab" else self.sizes.home_up)
        return self._uplinks[owner]

    def give(self, node: Member, event: Any) -> None:
        """Stretch parts and states to their sizes, and tell the worker how busy its uplink was."""
        match event:
            case events.Received():
                pass
            case events.Computed(job):
                if job.kind in COUNTED:
                    self.worked_at.setdefault(node.name, self.now)
                event = replace(event, loss=1.0, upload_seconds=self._uploading_s.pop(node.name, 0.0))
            case events.ShardsReady():
                self._slow_if_holder(node)
                lengths = {"gradient_length": AVERAGE_CHUNKS, "state_length": STATE_CHUNKS}
                event = replace(event, initial=not self._is_timed, **cast("dict[str, Any]", lengths))
            case events.GradientExported(values=np.ndarray() as values):
                values = np.resize(values, AVERAGE_CHUNKS) * np.float32(self.part_factors.pop(node.name, 1.0))
                event = replace(event, values=values, squares=float(np.square(values, dtype=np.float64).sum()))
            case events.StateExported():
                state = self.shards.engines[node.peer].state()
                event = replace(event, state=ChunksInMemory(np.pad(state, (0, STATE_CHUNKS - len(state))), 1))
        super().give(node, event)

    def perform(self, node: Member, effect: Any) -> None:
        """Shorten them again, and let tensors wait for the uplink."""
        match effect:
            case effects.Send():
                if self._takes_uplink(node, effect):
                    self._upload(node, effect)
                    return
            case effects.ApplyUpdate(average=np.ndarray() as average):
                effect = replace(effect, average=average[:LENGTH])
            case effects.LoadState():
                engine = self.shards.engines[node.peer]
                engine.fetched = {chunk: values for chunk, values in engine.fetched.items() if chunk <= LENGTH}
        super().perform(node, effect)

    def _takes_uplink(self, node: Member, send: effects.Send) -> bool:
        if cast("Message", send.message).channel is Channel.CONTROL or isinstance(send.payload, TokensOf):
            return False
        return self._is_timed and "c" in (node.name[0], self.nodes[send.to].name[0])

    def _upload(self, node: Member, send: effects.Send) -> None:
        message = send.message
        uplink = self.uplink(node.name)
        if not self.peers.is_up(node.peer, send.to):
            return
        sizes = self.sizes
        if isinstance(message, StateChunk) and message.part is TransferKind.STATE:
            nbytes = sizes.state_bytes[node.core.stage] / STATE_CHUNKS
        elif isinstance(message, SumTerm):
            nbytes = TERM_BYTES
        elif isinstance(message, StateChunk | GradientSlice):
            nbytes = sizes.average_bytes[node.core.stage] / AVERAGE_CHUNKS
        else:
            nbytes = self._with_checks * self._boundary_bytes(message)
            self._uploading_s[node.name] += nbytes / uplink.rate
            self.boundary_s[node.name] += nbytes / uplink.rate
        sent = partial(self._uploaded, node, node.generation, send, nbytes, self.now)
        uplink.send(nbytes, sent, background=isinstance(message, StateChunk))

    def _boundary_bytes(self, message: object) -> float:
        """A check has activations and gradients in turn."""
        sizes = self.sizes
        if isinstance(message, Forward | Backward):
            return sizes.forward_bytes if isinstance(message, Forward) else sizes.backward_bytes
        return (sizes.forward_bytes + sizes.backward_bytes) / 2

    def _uploaded(self, node: Member, generation: int, send: effects.Send, nbytes: float, began: float) -> None:
        if node.generation != generation:
            return
        if node.condition is Condition.PAUSED:
            self.kernel.after(1.0, self._uploaded, node, generation, send, nbytes, began)
            return
        if not isinstance(send.message, StateChunk):
            self._lines[node.name].add_transfer(send.to, round(nbytes), began, self.now)
        if self.network.blocked(node.peer, send.to):
            return
        target = self.nodes[send.to]
        payload = send.payload
        at = self.now
        if isinstance(payload, ChunkOf):  # only fetches come near the rate of a downlink
            payload = (payload.source.read(payload.chunk),)
            at = max(at, self._downloaded_at[send.to] + nbytes / self.sizes.home_down)
            self._downloaded_at[send.to] = at
        assert isinstance(payload, tuple)
        received = events.Received(node.peer, send.message, payload)
        self.kernel.at(at + DELAY_S, self.deliver, target, target.generation, received)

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
