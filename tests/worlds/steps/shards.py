"""Participants' shards: each has a queue of jobs that take virtual time, and computes with the exact model."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import replace

import numpy as np

from actors.interface.fault_schedule import Lie
from actors.shards.recompute import cost_of
from actors.steps.protocol import StepProtocol
from actors.steps.recovery.chunking import ChunksInMemory
from actors.steps.shared import effects, events
from actors.steps.shared.arrays import KeptGradient, digest
from actors.steps.shared.shard_jobs import Job, JobKind, NotFinite, Payload, Purpose
from orchestrator.testing.home import DOWN, Condition
from tests.worlds.nodes import Node, World
from tests.worlds.steps.direct_links import DirectLinks, Rank, Transfer
from tests.worlds.steps.exact_model import LENGTH, NOISE, Engine, Vector, parameter_hash
from tests.worlds.steps.invariants import Invariants
from tests.worlds.steps.stores import Disks

MAX_BUILD_S = 2.0
"""Building a stage takes up to this long."""
MOVED = ("tensor of weights that an inner step has moved",)
"""A validation that meets such weights gets an infinite loss."""
LOAD_S = 0.3
HASH_S = 0.1

ShardEffect = (
    effects.Compute
    | effects.Recompute
    | effects.Cheat
    | effects.InnerStep
    | effects.ExportGradient
    | effects.Discard
    | effects.ApplyUpdate
    | effects.HashParameters
    | effects.ExportState
    | effects.StoreChunk
    | effects.LoadState
    | effects.ReleaseTensors
    | effects.AverageGradient
    | effects.Lend
    | effects.BorrowAverage
)
"""Effects that need nothing but the shards."""


class Shards:
    """The shards of all participants.

    Args:
        world: whose nodes and clock they use.
        disks: listed when a stage is built.
        invariants: checked before and after jobs.
        compute_s: mean time of a microbatch at one stage.
        without_corpus: names of participants that have no training data.
        seed: of the direct links.
    """

    def __init__(
        self,
        world: World[StepProtocol],
        disks: Disks,
        invariants: Invariants,
        compute_s: float,
        without_corpus: Collection[str],
        seed: int,
    ) -> None:
        self._world = world
        self._disks = disks
        self._invariants = invariants
        self._without_corpus = frozenset(without_corpus)
        self.engines: dict[str, Engine] = {}
        """By peer."""
        self.links = DirectLinks(world, self.engines, seed)
        self.load_s = LOAD_S
        """How long it takes to load a state."""
        self.inner_step_s = 0.05
        self.stage_factors: dict[int, float] = {}
        """Stage -> the factor of the time of its jobs."""
        self.seconds_of: Callable[[Node[StepProtocol], ShardEffect, float], float] = lambda node, effect, usual: usual
        """Returns the time of a participant's pass, inner step, export or update, given its usual time."""
        self.job_seconds: Callable[[Job], float] = lambda job: compute_s * world.kernel.rng.uniform(0.5, 1.5)
        """How long a job takes at normal speed."""
        self.state_lost = False
        """Whether any participant has lost the state of its shards."""

    def has_corpus(self, node: Node[StepProtocol]) -> bool:
        """Whether a participant can read the training data."""
        return node.name not in self._without_corpus

    # --- building and losing them --------------------------------------------------------------------------------

    def build(self, node: Node[StepProtocol]) -> None:
        """Build a participant's stage, if it has one."""
        world = self._world
        me = node.core.context.me
        if me.stage < 0:
            self.engines[node.peer] = Engine()
            return
        self._invariants.check_share(node.peer, me.stage)
        engine = self.engines[node.peer] = Engine(free_at=world.now + world.kernel.rng.uniform(0.2, MAX_BUILD_S))

        def ready() -> events.Event:
            engine.built = True
            world.deliver(node, node.generation, events.SnapshotsListed(self._disks.listed(node.peer, me.stage)))
            parameters = parameter_hash(me.stage, engine.parameters)
            return self.links.start(node, events.ShardsReady(parameters, 1, self.has_corpus(node), LENGTH, LENGTH + 1))

        self._schedule(node, engine, 0.0, ready)

    def lose(self, node: Node[StepProtocol], reason: str) -> None:
        """Kill a participant's shards. Its process notices, and builds them again."""
        if node.condition in DOWN:
            return
        self.state_lost = True
        self.engines[node.peer] = Engine()
        self._world.kernel.after(0.05, self._notice_loss, node, node.generation, reason)

    def _notice_loss(self, node: Node[StepProtocol], generation: int, reason: str) -> None:
        if node.generation != generation:
            return
        if node.condition is Condition.PAUSED:
            self._world.kernel.after(0.2, self._notice_loss, node, generation, reason)
            return
        self._world.deliver(node, generation, events.ShardsLost(reason))
        self.build(node)

    # --- jobs ----------------------------------------------------------------------------------------------------

    def submit(self, node: Node[StepProtocol], seconds: float, work: Callable[[], events.Event | None]) -> None:
        """Run a job after all that were submitted before. Shards that are not built drop it."""
        engine = self.engines[node.peer]
        if engine.built:
            self._schedule(node, engine, seconds, work)

    def _schedule(
        self, node: Node[StepProtocol], engine: Engine, seconds: float, work: Callable[[], events.Event | None]
    ) -> None:
        begin = max(self._world.now, engine.free_at, engine.paused_until)
        engine.free_at = begin + seconds * engine.speed
        self._world.kernel.at(engine.free_at, self._run, node, node.generation, engine, work)

    def _run(
        self, node: Node[StepProtocol], generation: int, engine: Engine, work: Callable[[], events.Event | None]
    ) -> None:
        if node.generation != generation or self.engines[node.peer] is not engine:
            return
        if engine.paused_until > self._world.now:
            engine.free_at = max(engine.free_at, engine.paused_until)
            self._world.kernel.at(engine.paused_until + 1e-6, self._run, node, generation, engine, work)
            return
        if engine.held_up is not None:
            engine.held_up.append(work)
            return
        event = work()
        if event is not None:
            self._world.deliver(node, generation, event)

    def _submit_transfer(self, node: Node[StepProtocol], begin: Callable[[Rank], Transfer]) -> None:
        """Let a direct transfer take the shards for as long as it lasts."""
        engine = self.engines[node.peer]

        def work() -> None:
            rank = self.links.rank_of(node.peer)
            assert rank is not None, "shards without an endpoint are told to use one"
            engine.held_up = []
            self.links.advance(rank, begin(rank), end)

        def end(event: events.Event) -> None:
            if isinstance(event, events.StateLoaded):
                self._invariants.check_parameters(node, engine, event.commit)
            generation = node.generation
            waiting = engine.held_up or []
            engine.held_up = None
            self._world.deliver(node, generation, event)
            for job in waiting:
                self._run(node, generation, engine, job)

        self.submit(node, 0.0, work)

    # --- effects -------------------------------------------------------------------------------------------------

    def perform(self, node: Node[StepProtocol], effect: ShardEffect) -> None:
        """Carry out an effect, and deliver the event that answers it."""
        engine = self.engines[node.peer]
        match effect:
            case effects.Compute(job):
                usual_s = self.job_seconds(job) * self.stage_factors.get(node.core.stage, 1.0)
                self._compute(node, engine, job, self.seconds_of(node, effect, usual_s))
            case effects.Recompute():
                job = Job(JobKind.FORWARD, effect.step, effect.index, Purpose.TRAIN, ())
                seconds = self.seconds_of(node, effect, cost_of(effect) * self.job_seconds(job))
                self.submit(node, seconds, lambda: self._recompute(node, engine, effect))
            case effects.Cheat(Lie.NAN):
                engine.glitches += 1
            case effects.Cheat(lie):
                self.submit(node, 0.0, lambda: engine.passes.cheat(lie))
            case effects.ExportGradient(stays=True):
                self.submit(node, 0.02, lambda: self._keep_gradient(engine, effect))
            case effects.ExportGradient():
                self.submit(node, self.seconds_of(node, effect, 0.02), lambda: _gradient(engine, effect))
            case effects.InnerStep(step):
                seconds = self.seconds_of(node, effect, self.inner_step_s)
                self.submit(node, seconds, lambda: self._inner_step(node, engine, step))
            case effects.Discard():
                self.submit(node, 0.0, engine.discard)
            case effects.ApplyUpdate():
                self._apply(node, engine, effect)
            case effects.HashParameters(number):
                self.submit(node, 0.0, lambda: self._hash(node, engine, number))
            case effects.ExportState(commit):
                self.submit(node, 0.3, lambda: self._export(node, engine, commit))
            case effects.StoreChunk():
                self._store(node, engine, effect)
            case effects.LoadState(lender=""):
                self._world.say(node, ("load", str(effect.commit)))
                self.submit(node, self.load_s, lambda: self._load(node, engine, effect))
            case effects.LoadState():
                self._submit_transfer(node, lambda rank: self.links.borrow_state(rank, effect))
            case effects.AverageGradient():
                self._submit_transfer(node, lambda rank: self.links.average(rank, effect, _part(engine)))
            case effects.BorrowAverage():
                self._submit_transfer(node, lambda rank: self.links.borrow_average(rank, effect))
            case effects.Lend():
                self.submit(node, 0.0, lambda: self._lend(node, effect))
            case effects.ReleaseTensors():
                self.submit(node, 0.0, lambda: self.links.release(node, effect))

    def _compute(self, node: Node[StepProtocol], engine: Engine, job: Job, seconds: float) -> None:
        speed = engine.speed
        stage = node.core.stage
        first = node.core.context.step
        before = (job.step - first) * node.core.context.setup.num_microbatches

        def work() -> events.Event:
            given = self.links.values_of(node, job.payload, job.step, job.index, takes=True)
            if job.tests_values and not _is_finite(given):
                return events.Computed(job, (), 0.0, seconds * speed, not_finite=NotFinite.INPUT)
            result = compute(given)
            is_finite = not engine.glitches and _is_finite(result.tensors)
            if engine.glitches:
                engine.glitches -= 1
                engine.accumulated[NOISE] = np.nan  # so a member that fails to discard its work is noticed
            if job.tests_values and not is_finite:
                return events.Computed(job, (), 0.0, seconds * speed, not_finite=NotFinite.RESULT)
            return replace(result, tensors=self.links.offer(node, job, result.tensors))

        def compute(given: Payload) -> events.Computed:
            if job.kind in (JobKind.LOSS, JobKind.BACKWARD) and job.counts and before + job.index not in engine.counted:
                self._invariants.check_commit(node, engine, first, "counts a microbatch with")
                engine.count(job.step, stage, job.index, self._world.kernel.rng, before)
            if job.purpose is Purpose.VALIDATE and (engine.inner_steps or job.payload is MOVED):
                return events.Computed(job, MOVED, math.inf, seconds * speed)
            if job.purpose is Purpose.TRAIN and node.core.context.setup.consensus.check_share:
                tensors, size = engine.passes.compute(replace(job, payload=given))
                return events.Computed(job, tensors, float(job.index), seconds * speed, size=size)
            return events.Computed(job, ("tensor",), float(job.index), seconds * speed)

        self.submit(node, seconds, work)

    def _recompute(self, node: Node[StepProtocol], engine: Engine, request: effects.Recompute) -> events.Event:
        fetched = {
            name: self.links.values_of(node, getattr(request, name), request.step, request.index, takes=False)
            for name in ("given", "sent", "gradient", "returned")
        }
        return engine.passes.recompute(replace(request, **fetched))

    def _keep_gradient(self, engine: Engine, request: effects.ExportGradient) -> events.Event:
        kept = KeptGradient(request.number, float(np.square(_part(engine), dtype=np.float64).sum()))
        counted = frozenset(engine.counted)
        return events.GradientExported(request.step, request.number, kept, counted, has_room=self.links.has_room())

    def _lend(self, node: Node[StepProtocol], request: effects.Lend) -> events.Event:
        rank = self.links.rank_of(node.peer)
        assert rank is not None, "shards without an endpoint are told to lend"
        return self.links.lend(rank, request)

    def _inner_step(self, node: Node[StepProtocol], engine: Engine, step: int) -> None:
        engine.inner_step()
        self._invariants.check_inner_step(node, engine, step)

    def _apply(self, node: Node[StepProtocol], engine: Engine, effect: effects.ApplyUpdate) -> None:
        context = node.core.context
        self._world.say(node, ("apply", str(effect.step)))
        self._invariants.check_decided(node, effect.step)
        rollbacks = context.decision.rollbacks

        def work() -> events.Event:
            average = engine.kept[effect.average.number] if isinstance(effect.average, KeptGradient) else effect.average
            self.links.before_update(node, effect.step, average)
            engine.apply(average, effect.length)
            self._invariants.check_parameters(node, engine, effect.step + effect.length, rollbacks)
            late = (effect.step + context.me.stage) % 2  # as with large stages
            return events.Applied(effect.step, "" if late else parameter_hash(context.me.stage, engine.parameters))

        self.submit(node, self.seconds_of(node, effect, 0.05), work)

    def _hash(self, node: Node[StepProtocol], engine: Engine, number: int) -> None:
        hashed = events.ParametersHashed(number, parameter_hash(node.core.stage, engine.parameters))
        self._world.kernel.after(HASH_S, self._run, node, node.generation, engine, lambda: hashed)

    def _export(self, node: Node[StepProtocol], engine: Engine, commit: int) -> events.Event:
        self._invariants.check_commit(node, engine, commit, "exports")
        return events.StateExported(commit, ChunksInMemory(engine.state(), node.core.context.setup.smallest_chunk))

    def _store(self, node: Node[StepProtocol], engine: Engine, effect: effects.StoreChunk) -> None:
        """Write a chunk to the disk, which works while the shards compute."""
        intact = digest(effect.values) == effect.digest
        if intact:
            engine.fetched[effect.chunk] = effect.values
        stored = events.ChunkStored(effect.commit, effect.chunk, effect.digest, intact, effect.peer)
        self._world.kernel.after(0.0, self._world.deliver, node, node.generation, stored)

    def _load(self, node: Node[StepProtocol], engine: Engine, effect: effects.LoadState) -> events.Event:
        engine.load(np.concatenate([engine.fetched[chunk] for chunk in sorted(engine.fetched)]))
        engine.fetched.clear()
        self._invariants.check_parameters(node, engine, effect.commit)
        return events.StateLoaded(effect.commit, parameter_hash(node.core.stage, engine.parameters))


def _is_finite(payload: Payload) -> bool:
    """Python adds so few values faster than NumPy tests them."""
    parts = payload if isinstance(payload, tuple) else ()
    return all(math.isfinite(sum(part.tolist())) for part in parts if isinstance(part, np.ndarray))


def _part(engine: Engine) -> Vector:
    """Return what a replica gives to an average."""
    values = engine.moved + engine.accumulated
    if engine.passes.cheater is not None:
        engine.passes.cheater.exported(values)
    return values


def _gradient(engine: Engine, request: effects.ExportGradient) -> events.Event:
    values = engine.moved + engine.accumulated if request.alone else _part(engine)
    counted = frozenset(engine.counted)
    if not request.alone:
        squares = float(np.square(values, dtype=np.float64).sum())
        return events.GradientExported(request.step, request.number, values, counted, squares)
    number = next((number for number, kept in engine.kept.items() if np.array_equal(kept, values)), request.number)
    engine.kept[number] = values
    kept = KeptGradient(number, float(np.square(values, dtype=np.float64).sum()))
    return events.GradientExported(request.step, request.number, kept, counted)
