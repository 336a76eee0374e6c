"""A run on a Ray cluster whose nodes come and go, in virtual time.

    python -m tests.integration.nodes_world [--seeds N] [--first K] [--jobs J]

The participants are whole runtimes, and the driver's decisions are those of `Recovery` and `Growth`. Only Ray is
simulated. Each launch of the run is a `RuntimeWorld`, which checks that a slot has one decision, and that each loss is
the reference's. This world adds what holds between launches:

- A launch commits nothing after the driver has begun the next one.
- Nothing that the driver has seen is lost to a warning.
- The run finishes once the cluster has calmed down.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import random
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass, field, replace
from functools import cache, partial

from actors.interface.node_loss import LEASE_S
from actors.participant.node_warning import NodeWarning, leave_in_time
from actors.run_events.base import RunEvent
from actors.run_events.run_end import RESTART
from actors.steps.consensus.membership_messages import RemoveVoters as SignedRemoval
from actors.steps.consensus.membership_messages import removal_text
from actors.steps.recovery.transfer_messages import ChunkRequest, StateChunk
from actors.steps.shared import effects
from checkpoint.catalog import newest_good
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import NoCheckpointError
from checkpoint.states.snapshot_folder import all_snapshots
from checkpoint.storage.store import Store
from orchestrator.run.elastic import observation as do
from orchestrator.run.elastic.growth import Growth
from orchestrator.run.elastic.observation import NodeState, Observation, ParticipantState
from orchestrator.run.elastic.recovery import Recovery
from orchestrator.run.elastic.resizing import Resizing, Size, setback
from orchestrator.testing.home import DOWN
from tests.worlds.months.disks import failing_disks
from tests.worlds.runtime.numpy_model import CountingTokens, base_spec, reference
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.seeds import parser, run_seeds
from tests.worlds.trace import Trace

TICK_S = 0.25
HEAD_DELAY_S = 0.002
WITHOUT_HEAD_S = 60.0
"""After this time without its head, Ray ends a node."""
SETTLE_S = 2500.0

# The time until a driver knows that a raylet refuses connections, and that it does not answer.
REFUSAL_S = 0.75
RAYLET_S = 1.5


@dataclass
class Node:
    slots: int
    verdict_s: float
    """The time for which Ray's head has to miss it, before it declares it dead."""
    is_off: bool = False
    refuses: bool = False
    """Whether only its processes are gone, as with a pod, so that its machine refuses connections."""
    is_dead: bool = False
    """By the head's word."""
    frozen_until: float = 0.0
    cut_until: float = 0.0
    """Until then it does not reach the head."""
    seen_at: float = 0.0
    ends_at: float = math.inf
    """The deadline of its drain."""
    full_until: float = 0.0
    """Until then its disk takes no write."""


class HeadLink:
    """A node's way to the `values` at Ray's head. Each request, and each answer, is lost while it is cut off."""

    def __init__(self, values, reaches_head):
        self._values = values
        self._reaches_head = reaches_head

    async def _call(self, request):
        await self._travel()
        answer = request()
        await self._travel()
        return answer

    async def _travel(self):
        await asyncio.sleep(HEAD_DELAY_S)
        if not self._reaches_head():
            raise ConnectionError("the head is out of reach")

    async def add(self, number, value):
        await self._call(lambda: self._values.setdefault(number, value))

    async def numbers(self):
        return await self._call(lambda: list(self._values))

    async def get(self, number):
        return await self._call(lambda: self._values.get(number))

    async def delete(self, number):
        await self._call(lambda: self._values.pop(number, None))


@dataclass
class Started:
    """The driver's side of a participant."""

    state: ParticipantState
    home: object
    answered_at: float
    warned_of: tuple = ()
    """The process that was last warned, and the end of its node."""
    warning: NodeWarning | None = None
    is_killed: bool = False
    last_event: int = 0
    may_restart: bool = True

    def ban_restart(self):
        self.may_restart = False
        return True


@dataclass(frozen=True)
class Happening:
    at: float
    kind: str
    """`add`, `kill`, `kill-pod`, `drain`, `freeze`, `cut` (from all others), `cut-head`, `cut-mesh`, `kill-process`,
    `error`, `kill-shards` or `full-disk`."""
    nodes: tuple[int, ...] = ()
    seconds: float = 0.0
    during: str = ""
    """One of `MOMENTS`. It then waits for the next such moment, and also hits a node that takes part in it."""
    group: str = ""
    """In place of `nodes`: a `majority` of the nodes in use, or `most`, which leaves one member of each stage."""


MOMENTS = {
    "checkpoint": lambda effect: isinstance(effect, effects.SavePart | effects.CommitCheckpoint),
    "fetch": lambda effect: isinstance(effect, effects.Send) and isinstance(effect.message, ChunkRequest | StateChunk),
    "tie-break": lambda effect: isinstance(effect, effects.StoreDecision),
}


@dataclass
class Outcome:
    restarts: list[tuple[str, int]] = field(default_factory=list)
    """Why, and how many steps that the driver had seen were lost."""
    events: list[RunEvent] = field(default_factory=list)
    moments: list[str] = field(default_factory=list)
    """Those of `MOMENTS` in which something has happened."""
    steps_repeated: int = 0
    """By rollbacks within a launch."""
    members: list[int] = field(default_factory=list)
    """The stage of each participant at the end."""
    stages: list[int] = field(default_factory=list)
    """The number of stages of each launch."""


@cache
def _reference(stages, steps, microbatches):
    spec = base_spec(stages, 1, steps=steps, num_microbatches=microbatches)
    return reference(spec, CountingTokens(spec))


class NodesWorld:
    def __init__(
        self,
        seed,
        folder,
        stages,
        replicas,
        max_replicas=0,
        slots=1,
        steps=40,
        nodes=0,
        compute_s=0.3,
        amend=None,
        **train,
    ):
        self.seed = seed
        self.rng = random.Random(seed)
        self.slots = slots
        self.compute_s = compute_s
        unset = train.pop("unset", ())
        spec = base_spec(stages, replicas, steps=steps, **train)
        self.spec = replace(
            spec,
            layout=replace(spec.layout, max_replicas=max_replicas),
            mesh=replace(spec.mesh, profile="lan"),
            checkpoint=CheckpointConfig(url=str(folder), interval=5, unset=list(unset)),
            is_supervised=True,
        )
        if amend is not None:
            self.spec = amend(self.spec)
        self.growth = Growth(self.spec.layout, self.spec.train.num_microbatches)
        self.resizing = Resizing(stages, launch_s=0.0)
        self.fewest_stages = stages
        """The model fits into so few."""
        self.outcome = Outcome()
        self.now = 0.0
        self.nodes = []
        self.world = None
        self.started = {}
        self.starting = {}
        self._awaited = []
        self.reached = 0
        """The newest commit that the driver has seen."""
        self._names = (f"new{number}" for number in itertools.count())
        for _ in range(nodes or math.ceil(stages * replicas / slots)):
            self.happen(Happening(0.0, "add"))
        self._launch(replicas)

    # Ray

    def _reaches_head(self, node):
        return not (node.is_off or node.is_dead) and self.now >= max(node.frozen_until, node.cut_until)

    def _on(self, numbers):
        return [one for one in self.started.values() if int(one.state.node) in numbers]

    def _victims(self, what):
        alive = [number for number, node in enumerate(self.nodes) if not node.is_off]
        if not what.group:
            return {alive[index % len(alive)] for index in what.nodes} if alive else set()
        used = sorted({int(one.state.node) for one in self.started.values()}.intersection(alive))
        self.rng.shuffle(used)
        if what.group == "majority":
            return set(used[: len(used) // 2 + 1])
        survivors = {}
        for one in filter(self._works, self._on(used)):
            survivors.setdefault(one.state.stage, []).append(int(one.state.node))
        if len(survivors) < self.spec.layout.stages:
            return set()
        return set(used) - {min(nodes, key=used.index) for nodes in survivors.values()}

    def _works(self, one):
        """Whether a member has the newest commit, and takes part in the step under way."""
        protocol = one.home.participant if self._answers(one) else None
        decisions = self.world.invariants.decisions
        if protocol is None or protocol.context.decision.slot < max(decisions, default=1):
            return False
        return protocol.is_admitted and protocol.context.ready and one.home.peer in protocol.context.plan.workers

    def _see_effect(self, node, effect):
        for what in [what for what in self._awaited if MOMENTS[what.during](effect)]:
            self._awaited.remove(what)
            self.outcome.moments.append(what.during)
            self.world.kernel.after(self.rng.uniform(0.0, 0.005), self._strike, what, node)
        return effect

    def _strike(self, what, node):
        self.happen(replace(what, during=""), also=() if what.group == "most" else (node,))
        self._run_ray()

    def happen(self, what, also=()):
        if what.during:
            self._awaited.append(what)
            return
        numbers = self._victims(what).union(also)
        homes = [one.home for one in self._on(numbers)]
        if what.kind == "add":
            self.nodes.append(Node(self.slots, self.rng.uniform(10.0, 45.0), seen_at=self.now))
        for node in (self.nodes[number] for number in numbers):
            if what.kind in ("kill", "kill-pod"):
                node.is_off = True
                node.refuses = what.kind == "kill-pod"
            elif what.kind == "drain":
                node.ends_at = min(node.ends_at, self.now + what.seconds)
            elif what.kind == "freeze":
                node.frozen_until = max(node.frozen_until, self.now + what.seconds)
            elif what.kind in ("cut", "cut-head"):
                node.cut_until = max(node.cut_until, self.now + what.seconds)
            elif what.kind == "full-disk":
                node.full_until = max(node.full_until, self.now + what.seconds)
        if (world := self.world) is None or not homes:
            return
        if what.kind == "freeze":
            for home in homes:
                world.pause(home, what.seconds)
        elif what.kind == "kill-process" and homes[0].up:
            world.crash(homes[0])
            if self.started[homes[0].name].may_restart:
                world.kernel.after(what.seconds, world.restart, homes[0])
            else:
                homes[0].gone = True
        elif what.kind == "kill-shards" and homes[0].up and homes[0].shards is not None:
            homes[0].inside(homes[0].shards.die)
        elif what.kind == "error" and homes[0].up:
            homes[0].inside(homes[0].runtime.fail, "its GPU has an ECC error")
        elif what.kind in ("cut", "cut-mesh"):
            peers = [home.peer for home in homes]
            cut = world.network.partition(peers, [peer for peer in world.homes if peer not in peers])
            world.changed()
            world.kernel.after(what.seconds, lambda: (world.network.heal(cut), world.changed()))

    def _run_ray(self):
        for node in self.nodes:
            if self._reaches_head(node):
                node.seen_at = self.now
            node.is_dead |= self.now - node.seen_at > node.verdict_s
            returned_s = self.now - max(node.frozen_until, node.cut_until)
            gives_up = self.now >= node.frozen_until + 2.0 and self.now - node.seen_at > WITHOUT_HEAD_S
            # A node that returns goes on for a moment, until it hears that it is dead.
            node.is_off |= self.now >= node.ends_at or gives_up or (node.is_dead and returned_s > 3.0)
        for one in self.started.values():
            node = self.nodes[int(one.state.node)]
            home = one.home
            if node.is_off or (one.is_killed and self._reaches_head(node)):
                self.world.crash(home, machine=node.is_off and not node.refuses)
                home.gone = True
            elif home.runtime is not None and home.up and self._reaches_head(node):
                home.runtime.allow_votes_in_memory(one.ban_restart)
                if not one.is_killed:
                    home.runtime.renew_lease(self.world.now + LEASE_S)
                if node.ends_at < math.inf and one.warned_of != (home.runtime, node.ends_at):
                    self._warn(one, node.ends_at)
            if not self._reaches_head(node):
                self.world.liveness.disturbed_at = self.world.now

    def _check_snapshots(self):
        """Four of a stage stay at most, and two more may just have been written."""
        for home in self.world.up():
            counts = Counter(stage for stage, _, _ in all_snapshots(home.spec.states_folder))
            if max(counts.values(), default=0) > 6:
                raise self.world.violation(f"{home.name} piles up snapshots: {counts}")

    def _warn(self, one, ends_at):
        runtime = one.home.runtime
        notice_s = ends_at - self.now
        if runtime not in one.warned_of:
            one.warning = NodeWarning()
        one.warned_of = (runtime, ends_at)
        one.state = replace(one.state, notice_s=notice_s)

        async def warn(warning):
            if warning.take(runtime, asyncio.get_running_loop().time(), notice_s, "it is drained"):
                await leave_in_time(runtime, warning)

        one.home.loop.start(warn(one.warning))

    def _disks(self):
        """Return a context in which the participants on nodes with a full disk cannot write."""
        full = self._on({number for number, node in enumerate(self.nodes) if self.now < node.full_until})
        return failing_disks({one.state.name for one in full}, set()) if full else contextlib.nullcontext()

    def _node_states(self):
        used = Counter(one.state.node for one in self.started.values() if one.home.condition not in DOWN)
        used.update({start.node: len(names) for start, (_, names) in self.starting.items()})
        return {
            str(number): NodeState(str(number), 0 if node.ends_at < math.inf else node.slots - used[str(number)])
            for number, node in enumerate(self.nodes)
            if not node.is_dead
        }

    # The driver

    def _launch(self, replicas, fewer=None):
        size = fewer or Size(self.spec.layout.stages, replicas)
        self.resizing.launched(self.now, size)
        self.outcome.stages.append(size.stages)
        layout = replace(self.spec.layout, stages=size.stages, replicas=replicas)
        room = self.growth.room(self.now, self._node_states())
        places = [node for slot in range(self.slots) for node, count in room.items() if slot < count]
        training = _reference(self.spec.layout.stages, self.spec.train.steps, self.spec.train.num_microbatches)
        seed = self.seed + 1_000_000 * len(self.outcome.restarts)
        spec = replace(self.spec, layout=layout)
        self.world = RuntimeWorld(
            seed, [replicas] * layout.stages, spec, compute_s=self.compute_s, trace=Trace(), training=training
        )
        self.world.may_end = True
        self.growth.launched(layout.stages)
        self.recovery = Recovery(spec)
        self.head_values = {}
        for home, node in zip(self.world.homes.values(), places, strict=False):
            self._place(home, node)

    def _place(self, home, node):
        home.spec = replace(home.spec, node=node)
        home.head = HeadLink(self.head_values, partial(self._reaches_head, self.nodes[int(node)]))
        home.changes = partial(self._see_effect, int(node))
        state = ParticipantState(home.name, node, stage=home.spec.stage.index)
        self.started[home.name] = Started(state, home, self.now)

    def _answers(self, one):
        is_there = one.home.up and one.home.runtime is not None and not one.is_killed
        return is_there and self._reaches_head(self.nodes[int(one.state.node)])

    def _observe(self):
        watched = [one for one in self.started.values() if one.answered_at > -math.inf]
        events = []
        for one in watched:
            if self._answers(one):
                one.answered_at = self.now
                runtime = one.home.runtime
                answer = runtime.log.news(runtime.protocol, sys.maxsize, 0, one.last_event, sys.maxsize)
                for one.last_event, event in answer.events:
                    events.append(event)
                is_stopping = runtime.protocol is not None and runtime.protocol.context.peers.stopping
                one.state = replace(
                    one.state,
                    phase=answer.phase,
                    stage=one.state.stage if answer.stage < 0 else answer.stage,
                    is_member=answer.is_member,
                    view=answer.view,
                    is_at_fault=answer.is_at_fault,
                    end_reason=answer.failure or (RESTART if is_stopping else one.state.end_reason),
                )
                self.reached = max([self.reached, *(record.commit for record in list(runtime.log.records)[-1:])])
            has_ended = one.home.gone and self._reaches_head(self.nodes[int(one.state.node)])
            one.state = replace(one.state, silent_s=self.now - one.answered_at, is_dead=one.is_killed or has_ended)
            node = self.nodes[int(one.state.node)]
            is_silent = one.state.silent_s > RAYLET_S and not (node.refuses or self._reaches_head(node))
            is_off = node.refuses and one.state.silent_s > REFUSAL_S
            one.state = replace(one.state, is_node_off=is_off, is_node_silent=is_silent)
        present = [one for one in watched if self._answers(one) and one.state.phase not in ("left", "failed")]
        observer = max(present, key=lambda one: (one.state.is_member, one.state.view), default=None)
        status = observer.home.runtime.status() if observer is not None and self.now % 1 == 0 else None
        return Observation(self._node_states(), [one.state for one in watched], status, events)

    def _supervise(self):
        seen = self._observe()
        actions = [*self.growth.note(self.now, seen), *self.recovery.handle(self.now, seen)]
        self._review_layout(seen)
        if self.recovery.may_grow and not self.recovery.why_restarting:
            actions += self.growth.handle(self.now, seen, {start: names for start, (_, names) in self.starting.items()})
        for action in actions:
            self.world.trace.add(self.world.now, "driver", action)
            self._carry_out(action)
        missed = [one for one in seen.participants if one.silent_s < 15]
        if silent := [one.name for one in missed if one.is_node_off or one.is_node_silent]:
            for one in filter(self._answers, self.started.values()):
                one.home.inside(one.home.runtime.gossip.nodes_silent, silent)
        for start, (due, names) in list(self.starting.items()):
            if self.now >= due:
                del self.starting[start]
                is_possible = self._reaches_head(self.nodes[int(start.node)]) and self.recovery.may_grow
                if is_possible and self.now < self.nodes[int(start.node)].full_until:  # its key cannot be written
                    self.growth.failed_on(self.now, start.node)
                elif is_possible:
                    for name, stage in itertools.zip_longest(names, start.stages, fillvalue=-1):
                        home = self.world.arrive(name, is_newcomer=True, mesh=replace(self.spec.mesh, stage=stage))
                        self._place(home, start.node)

    def _best_size(self, places):
        stages = self.spec.layout.stages
        if places >= stages:
            return Size(stages, min(places // stages, self.growth.replicas))
        return Size(places, places / stages) if places >= self.fewest_stages else None

    def _review_layout(self, seen):
        status = seen.status
        if status is None or self.recovery.why_restarting or self.starting:
            return
        step_s = status.latest.seconds if status.latest else 0.0
        if status.commit > self.spec.checkpoint.first_commit:
            self.resizing.trained(self.now, step_s)
        staying = [one for one in seen.participants if not one.silent_s and one.node not in self.growth.avoided]
        places = len(staying) + sum(self.growth.room(self.now, seen.nodes).values())
        self.resizing.note_room(self.now, places)
        best = self._best_size(places)
        stages = self.resizing.size.stages
        if self.recovery.lost_stages:
            cost = setback(status, self.spec.checkpoint.first_commit)
            may_shrink = best and best.stages < stages and not cost.obstacle
            if may_shrink and self.resizing.should_shrink(self.now, best, cost.steps * step_s):
                self.recovery.restart(self.now, "No node has come", save=False)
        elif stages < self.spec.layout.stages:
            remaining_s = (status.total_steps - status.commit) * step_s
            if self.resizing.should_grow(self.now, best, remaining_s):
                self.recovery.restart(self.now, "Nodes have come", save=True)

    def _tell(self, name, method, *arguments, **options):
        one = self.started[name]
        if self._answers(one):
            runtime = one.home.runtime
            one.home.inside(lambda: getattr(runtime, method)(*arguments, **options))

    def _carry_out(self, action):
        match action:
            case do.Start(workers=count):
                self.starting[action] = (
                    self.now + self.rng.uniform(1.0, 8.0),
                    list(itertools.islice(self._names, count)),
                )
            case do.Dismiss(name):
                self._tell(name, "leave", "it is one too many")
            case do.Kill(name):
                self.started[name].is_killed = True
            case do.Forget(name):
                self.started[name].is_killed = True
                self.started[name].answered_at = -math.inf
            case do.RemoveVoters(view, voters):
                text = removal_text(self.spec.run_id, view, dict(voters))
                signature = self.world.crypto(self.world._secrets, "").sign(text).hex()
                self.world.invariants.removed |= frozenset(voters)
                for name in self.started:
                    self._tell(name, "remove_voters", SignedRemoval(view, dict(voters), signature))
            case do.StopForRestart(names, save):
                for name in names:
                    self._tell(name, "stop", RESTART, save=save)
            case do.Restart(why):
                self._end_launch(why)
            case do.Fail(why):
                raise self.world.violation(f"the run has failed: {why}")
            case _:
                self.outcome.events.append(action)

    def _count_rollbacks(self):
        decisions = self.world.invariants.decisions if self.world is not None else {}
        if decisions:
            self.outcome.steps_repeated += sum(step - commit for step, commit in decisions[max(decisions)].rollbacks)

    def _end_launch(self, why):
        """Choose the next checkpoint, and let the old participants go on for as long as Ray would."""
        world = self.world
        settings = self.spec.checkpoint
        newest = world.invariants.decisions[max(world.invariants.decisions)] if world.invariants.decisions else None
        timeline = settings.first_timeline + 1 + (len(newest.rollbacks) if newest else 0)
        settings = replace(settings, first_timeline=timeline)
        with contextlib.suppress(NoCheckpointError):
            saved = newest_good(Store.open(settings.url))[0].id
            settings = replace(
                settings, resume=settings.url, resume_timeline=saved.timeline, resume_commit=saved.commit
            )
        self.spec = replace(self.spec, checkpoint=settings)
        self.outcome.restarts.append((why, max(0, self.reached - settings.first_commit)))
        self.reached = settings.first_commit
        decided = len(world.invariants.decisions)
        self._awaited.clear()
        self._count_rollbacks()
        world.network.heal_all()
        world.changed()
        for _ in range(round(WITHOUT_HEAD_S)):
            world.liveness.disturbed_at = world.now  # without leases, they are meant to make no progress
            world.run(1.0)
        if len(world.invariants.decisions) > decided:
            raise world.violation("the run has forked: its old participants go on after the restart")
        world.close()
        self.world = None
        self.started = {}
        self.starting = {}

    # Time

    @property
    def has_finished(self):
        is_saved = self.spec.checkpoint.first_commit == self.spec.train.steps
        return is_saved or any(one.state.phase == "finished" for one in self.started.values())

    def tick(self):
        self.now += TICK_S
        if self.world is not None:
            self._run_ray()
            with self._disks():
                self.world.run(TICK_S)
            if self.now % 5 == 0:
                self._check_snapshots()
            self._supervise()
            return
        self._run_ray()
        places = sum(self.growth.room(self.now, self._node_states()).values())
        self.resizing.note_room(self.now, places)
        if replicas := places // self.spec.layout.stages:
            self._launch(min(replicas, self.growth.replicas))
        elif (fewer := self._best_size(places)) and self.resizing.should_launch(self.now, fewer):
            self._launch(1, fewer)

    def play(self, happenings):
        """Return the outcome. The seconds of `happenings` count from the first step."""
        try:
            while self.reached < 1:
                self.tick()
            began = self.now
            waiting = sorted(happenings, key=lambda what: what.at)
            while not self.has_finished:
                while waiting and began + waiting[0].at <= self.now:
                    self.happen(waiting.pop(0))
                if self.now > began + FAULTS_S:  # the nodes that come last have to stay
                    self._awaited.clear()
                self.tick()
                if self.now > SETTLE_S:
                    what = f"the run is stuck at commit {self.reached}: {[one.state for one in self.started.values()]}"
                    raise self.world.violation(what) if self.world else AssertionError(f"seed {self.seed}: {what}")
            members = [one for one in self.started.values() if self._answers(one) and one.state.is_member]
            self._count_rollbacks()
            self.outcome.members = sorted(one.state.stage for one in members)
            return self.outcome
        finally:
            if self.world is not None:
                self.world.close()


LAYOUTS = (
    (1, 1, 3, 1),
    (1, 2, 0, 1),
    (1, 3, 0, 1),
    (1, 4, 0, 2),
    (2, 1, 0, 1),
    (2, 2, 0, 1),
    (2, 1, 3, 2),
    (2, 3, 0, 3),
    (1, 5, 0, 1),
    (3, 1, 0, 1),
)
"""Stages, replicas, `max_replicas`, and the participants that fit on a node."""
KINDS = (
    *("kill", "kill", "kill-pod", "add", "add", "add", "add", "cut", "cut", "cut", "drain", "drain"),
    *("freeze", "cut-head", "cut-mesh", "kill-process", "full-disk", "full-disk"),
)
LOSSES = ("kill", "kill-pod", "cut", "freeze")
FAULTS_S = 100.0


def drawn(rng, kinds, nodes, groups=("", "", "", "majority", "most")):
    """Up to eight happenings. Then come enough nodes, so that the run can finish."""
    happenings = []
    for _ in range(rng.randint(2, 8)):
        kind = rng.choice(kinds)
        seconds = rng.choice([30.0, 120.0] if kind == "drain" else [3.0, 8.0, 20.0, 50.0, 100.0])
        victims = tuple(rng.randrange(100) for _ in range(rng.choice([1, 1, 2, 3])))
        what = Happening(rng.uniform(0.0, FAULTS_S) * rng.choice([0.3, 1.0]), kind, victims, seconds)
        if kind in LOSSES:
            what = replace(what, during=rng.choice(["", "", "", *MOMENTS]), group=rng.choice(groups))
        happenings.append(what)
    return happenings + [Happening(FAULTS_S + rng.uniform(1.0, 60.0), "add") for _ in range(nodes)]


def one(seed):
    """Run the world of a seed. Every third has slow steps, and every second chooses when it takes snapshots.

    Of five seeds, one has only warnings, and in one all nodes die that the run can do without. Neither may cost a step.
    Returns what was reached, or raises.
    """
    rng = random.Random(f"nodes {seed}")
    stages, replicas, most, slots = rng.choice(LAYOUTS)
    is_warned = seed % 5 == 0
    has_survivors = seed % 5 == 1
    if is_warned:
        happenings = drawn(rng, ("drain", "drain", "add"), stages)
    elif has_survivors:
        happenings = drawn(rng, ("kill", "kill-pod", "cut", "add", "add", "add"), stages, groups=("most",))
    else:
        happenings = drawn(rng, KINDS, stages)
    size = {"compute_s": 2.0, "steps": 12} if seed % 3 == 0 else {}
    if seed % 2:
        size |= {"local_snapshot_interval": 10, "unset": ["train.local_snapshot_interval"]}
    with tempfile.TemporaryDirectory() as folder:
        world = NodesWorld(seed, folder, stages, replicas, most, slots, **size)
        world.fewest_stages = rng.randint(1, stages)
        outcome = world.play(happenings)
    if (is_warned or has_survivors) and (outcome.steps_repeated or any(lost for _, lost in outcome.restarts)):
        raise AssertionError(f"seed {seed}: steps are lost: {outcome.steps_repeated} in place, and {outcome.restarts}")
    if has_survivors and outcome.restarts:
        raise AssertionError(f"seed {seed}: survivors are restarted: {outcome.restarts}")
    reached = {f"restart: {why.translate(str.maketrans('123456789', 'N' * 9))}" for why, _ in outcome.restarts}
    reached |= {f"a loss during a {moment}" for moment in outcome.moments}
    reached |= {"fewer stages"} if min(outcome.stages) < stages else set()
    reached |= {"a rollback in place"} if outcome.steps_repeated else set()
    return Counter({*reached, *(type(event).__name__ for event in outcome.events)})


if __name__ == "__main__":
    sys.exit(run_seeds(one, parser(__doc__, 100).parse_args()))
