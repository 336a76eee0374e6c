"""False messages about flowing rounds, which one person's machines send beside their true ones."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence

from actors.steps.open_run.wire.messages import LeftOut, PassLog, SlicesLate, SumFault, SumsRefused
from actors.steps.pipeline.messages import MicrobatchDone
from actors.steps.protocol import StepProtocol
from actors.steps.shared.shard_jobs import Purpose
from orchestrator.testing.home import Home
from tests.worlds.strangers.sybil import Messages
from tests.worlds.strangers.world import OpenWorld

Forgery = Callable[[StepProtocol, random.Random], Messages]
FORGED_LOSS = 1e6
FORGED_REASON = "a stranger says so"
# Each machine tries this often within this time, so that all phases of a round are met.
TRIES = 40
FORGING_S = 12.0


def forged_log(participant: StepProtocol, rng: random.Random) -> Messages:
    """Claim its own open microbatches or any others, with any losses and weights, perhaps of another round."""
    context = participant.context
    flow = context.plan.flow
    if flow is None or rng.random() < 0.7:  # a second log would mostly give the first one away
        return
    own = tuple(index for purpose, index in context.plan.routes if purpose is Purpose.TRAIN)
    claimed = rng.choice([own, tuple(rng.sample(range(context.setup.most_microbatches), 2))])
    log = PassLog(
        step_id=context.step_id,
        opening=flow.opening if rng.random() < 0.8 else (context.paxos.slot, 99, 99),
        process=(context.me.generation, context.process.restart_count),
        place=rng.choice([0, 1, -1, 2**40]),
        forwards=claimed,
        counted=claimed,
        losses=(rng.choice([FORGED_LOSS, math.nan]),) * len(claimed),
        total=rng.choice([0, 2 * len(claimed), 2**40]),
        newest_place=rng.choice([0, 2**40]),
        is_cold=False,
        is_closed=rng.random() < 0.5,
        is_void=rng.random() < 0.1,
    )
    yield from ((voter.peer_id, log) for voter in context.view.voting)


def forged_lateness(participant: StepProtocol, rng: random.Random) -> Messages:
    """Say that one replica is late with its slices, or all are, or somebody who does not exist. Deny its sums."""
    context = participant.context
    order = participant.averaging_order
    attempt = order.attempt_of(context.me.stage) if order is not None else None
    if order is not None and attempt is not None:
        others = tuple(peer for peer in order.groups[context.me.stage] if peer != context.me.peer_id)
        late = rng.choice([others[:1], others[-1:], others, ("nobody",)])
        yield context.leader.peer_id, SlicesLate(context.step_id, attempt.order, late)
        yield context.leader.peer_id, SumsRefused(context.step_id, attempt.order, others[0], SumFault.WRONG)


def forged_done(participant: StepProtocol, rng: random.Random) -> Messages:
    """Say that all microbatches are done, with a loss that would be a spike."""
    context = participant.context
    for (purpose, index), route in context.plan.routes.items():
        yield context.leader.peer_id, MicrobatchDone(context.step_id, index, purpose, FORGED_LOSS, route)


def forged_notice(participant: StepProtocol, rng: random.Random) -> Messages:
    """Tell a member that it is left out."""
    context = participant.context
    yield rng.choice(context.view.members).peer_id, LeftOut(context.step, FORGED_REASON)


def forge(world: OpenWorld, homes: Sequence[Home], forgery: Forgery) -> None:
    """Let these machines send such messages for a few rounds."""
    rng = world.kernel.rng

    def send(home: Home) -> None:
        if home.up and home.participant is not None and home.participant.started:
            for to, message in forgery(home.participant, rng):
                if to != home.peer:
                    world.reached[f"a forged {type(message).__name__}"] += 1
                    home.participant.context.send(to, message)  # the next event carries it out

    for home in homes:
        for _ in range(TRIES):
            world.kernel.after(rng.uniform(0.0, FORGING_S), send, home)


FORGERIES: dict[str, Forgery] = {
    forgery.__name__: forgery for forgery in (forged_log, forged_lateness, forged_done, forged_notice)
}
