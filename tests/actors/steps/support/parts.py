"""The context of one participant for tests of one part, and what the part has asked for."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from actors.steps.consensus.committed_view import Route, Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.paxos import PaxosInstance
from actors.steps.consensus.planned_route import PlannedRoute, PlanNumber
from actors.steps.extension import extensions_of
from actors.steps.pipeline.messages import Forward
from actors.steps.pipeline.microbatch_origin import MicrobatchOrigin
from actors.steps.recovery.chunking import Chunking
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared import effects
from actors.steps.shared.arrays import Float32, average_digest, chunk_size
from actors.steps.shared.events import Computed
from actors.steps.shared.shard_jobs import Job, Purpose
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.timers import AdaptiveTimeouts
from tests.actors.steps.support.signatures import proofs_of
from tests.worlds.steps.setups import changed_setup, new_setup

FLOOR, BEAT = 2.0, 1.0
"""Shortest timeout and heartbeat of these contexts, in seconds. Before anything is measured, a timeout is 12 s."""
STEP = 3
"""The step under way."""
PLAN = (9, 0, 1)
"""The plan that is followed: slot, ballot and number."""
SETUP = new_setup(
    stages=2,
    steps=10,
    num_microbatches=8,
    tokens_per_microbatch=100,
    max_in_flight=4,
    validate_every=0,
    validation_microbatches=4,
    max_grad_norm=1.0,
    learning_rate=lambda step: 0.1,
    config_hash="same",
    min_timeout_s=FLOOR,
    smallest_chunk=2,
    heartbeat_s=BEAT,
)


def average_hashes(average: Float32, replicas: int) -> tuple[bytes, ...]:
    """Hashes of the chunks in which these many replicas make an average."""
    return Chunking(len(average), chunk_size(len(average), replicas)).hashes(average)


def hash_of_average(average: Float32, replicas: int) -> str:
    """The hash by which a decision names it."""
    return average_digest(average_hashes(average, replicas))


def voters(*layout: int) -> tuple[Voter, ...]:
    """Members of these many replicas a stage: s0a, s0b, ..., s1a, ...; their names are S0A and so on."""
    peers = [(f"s{stage}{'abcdefgh'[number]}", stage) for stage, count in enumerate(layout) for number in range(count)]
    return tuple(Voter(peer, 1, peer.upper(), stage) for peer, stage in peers)


def decision(members: tuple[Voter, ...], leader: str = "", /, **changes: Any) -> Decision:
    """The decision that began the step, so that `leader` (else the first member) leads the next slot."""
    number = next((at for at, member in enumerate(members) if member.peer_id == leader), 0)
    slot = 2 * len(members) + number - 1
    assigned: dict[str, tuple[int, ...]] = {member.peer_id: (member.stage,) for member in members}
    holders = tuple(member.peer_id for member in members)
    return replace(Decision(slot, 1, members, STEP, holders=holders, assignments=assigned), **changes)


def context(
    me: str = "s0a", layout: tuple[int, ...] = (2, 2), leader: str = "", decided: Any = None, **setup: Any
) -> StepContext:
    """The state of `me`, ready for the step: all members work and can be reached.

    `decided`: fields of the newest decision that differ; `setup`: fields of the setup that differ.
    """
    members = voters(*layout)
    newest = decision(members, leader, **(decided or {}))
    mine = next((member for member in members if member.peer_id == me), Voter(me, 1, me.upper(), 0))
    made = StepContext(
        changed_setup(SETUP, stages=len(layout), **setup),
        mine,
        PaxosInstance(me, 1, newest),
        proofs_of(me),
        AdaptiveTimeouts(FLOOR),
    )
    extensions_of(made)
    made.held.data_ok = True
    made.peers.reachable = {member.peer_id for member in members} | {me}
    made.plan.workers = frozenset(member.peer_id for member in members)
    made.held.commit, made.held.parameter_hash = newest.step, "parameters"
    made.plan.last_plan = PLAN
    return made


def way(*replicas: str, origin: str = "s0a", plan: PlanNumber = PLAN) -> PlannedRoute:
    """A route, by default from the origin s0a and of the newest plan."""
    return PlannedRoute(plan, origin, replicas)


def forward(index: int, stage: int, route: Route | PlannedRoute, **changes: Any) -> Forward:
    """An activation in training for a stage, from the origin s0a by the newest plan."""
    planned = route if isinstance(route, PlannedRoute) else way(*route)
    return replace(Forward(STEP, index, Purpose.TRAIN, stage, planned), **changes)


def planned(one: StepContext, *indices: int, route: PlannedRoute, purpose: Purpose = Purpose.TRAIN) -> None:
    """The newest plan has this route for these microbatches."""
    one.plan.routes |= {(purpose, index): route for index in indices}


def vector(*values: float) -> Float32:
    """A flat float32 vector."""
    return np.array(values, dtype=np.float32)


def mail(one: StepContext, *kinds: type) -> list[tuple[str, Any]]:
    """Messages of these kinds that were sent since the last `clear`, each with its receiver, those to itself last."""
    out = [(effect.to, effect.message) for effect in one.out if isinstance(effect, effects.Send)]
    out += [(one.me.peer_id, message) for message, _ in one.inbox]
    return [(to, message) for to, message in out if isinstance(message, kinds)]


def wanted(one: StepContext, kind: type) -> list[Any]:
    """Effects of this kind since the last `clear`."""
    return [effect for effect in one.out if isinstance(effect, kind)]


def notes(one: StepContext) -> list[str]:
    """Kinds of the run events since the last `clear`."""
    return [effect.event.kind for effect in wanted(one, effects.Notify)]


def clear(one: StepContext) -> None:
    """Forget all effects so far."""
    one.out.clear()
    one.inbox.clear()


def jobs(one: StepContext) -> list[Job]:
    """Jobs of the shards since the last `clear`."""
    return [effect.job for effect in wanted(one, effects.Compute)]


def finish(
    worker: StageWorker, job: Job, *, loss: float = 0.0, seconds: float = 1.0, tensors: tuple[Any, ...] = ("out",)
) -> None:
    """The shards are done with a job."""
    worker.computed(Computed(job, tensors, loss, seconds))


def follow(
    one: StepContext,
    part: MicrobatchOrigin | StageWorker,
    routes: dict[int, PlannedRoute],
    validate: dict[int, PlannedRoute] | None = None,
    number: PlanNumber = PLAN,
) -> None:
    """Follow a plan with these routes of microbatches in training and validation."""
    one.plan.last_plan = number
    one.plan.routes = {(Purpose.VALIDATE, index): route for index, route in (validate or {}).items()}
    one.plan.routes |= {(Purpose.TRAIN, index): route for index, route in routes.items()}
    part.follow_plan()
