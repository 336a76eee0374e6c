"""What one person tries with many contributors' keys. Each attack is made by all of them at once."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from actors.membership.state.messages import Gossip
from actors.membership.state.statements import Evidence as Failure
from actors.membership.state.statements import FailureState
from actors.steps.checks.messages import Accusation, PartAccusation
from actors.steps.consensus.change_order import ChangeOrder
from actors.steps.consensus.evidence import Evidence, PartFinding
from actors.steps.consensus.membership_messages import Abort, ChangeSettings, RequestDenied
from actors.steps.consensus.messages import Accept, Accepted, Prepare
from actors.steps.recovery.checkpoint_messages import StoreAccess
from actors.steps.recovery.transfer_messages import StateRequest
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.verdict import signed
from orchestrator.testing.home import Home
from tests.worlds.strangers.world import OpenWorld

STALL_S = 400.0
Messages = Iterator[tuple[str, object]]
"""Receivers, and what they get."""


def _send_all(world: OpenWorld, homes: Sequence[Home], make: Callable[[StepContext], Messages]) -> None:
    def send(home: Home) -> None:
        if home.runtime is not None and home.participant is not None and home.participant.started:
            context = home.participant.context
            for to, message in make(context):
                context.send(to, message)  # the next event carries them out

    for home in homes:
        if home.up:
            home.inside(send, home)


def accuse(world: OpenWorld, homes: Sequence[Home]) -> None:
    """Sign that a founder, and an honest contributor, of their stage have sent impossible parts."""
    contexts = [home.participant.context for home in homes if home.participant is not None]
    own = {home.peer for home in homes}

    def make(context: StepContext) -> Messages:
        stage = context.me.stage
        accusers = [one for one in contexts if one.me.stage == stage][:2]
        honest = [one.peer_id for one in context.view.replicas(stage) if one.peer_id not in own]
        honest.sort(key=context.decision.contributors.__contains__)
        for victim in {*honest[:1], *honest[-1:]} if context in accusers and len(accusers) == 2 else ():
            parts = tuple(
                signed(one.proofs, PartFinding(one.me.peer_id, victim, stage, one.step_id)) for one in accusers
            )
            yield from ((voter.peer_id, Accusation(Evidence(victim, parts=parts))) for voter in context.view.voting)
            yield from ((peer, PartAccusation(parts[accusers.index(context)])) for peer in honest)

    _send_all(world, homes, make)


def vote(world: OpenWorld, homes: Sequence[Home]) -> None:
    """Try to lead, to vote themselves into the committee, to change the rate, and to end the run."""

    def make(context: StepContext) -> Messages:
        view = context.view
        slot = context.paxos.slot
        ballots = range(1, len(view.members) + 1)
        ballot = next((one for one in ballots if view.ballot_owner(slot, one).peer_id == context.me.peer_id), 1)
        committee = tuple(sorted(view.peers.intersection(home.peer for home in homes)))[:9]
        proposal = replace(context.decision, slot=slot, record=None, committee=committee, leader=context.me.peer_id)
        order = ChangeOrder(len(context.decision.changes), '{"optimizer.lr": 9}')
        order = replace(order, signature=context.proofs.sign_statement("order", order))
        accepted = Accepted(slot, context.paxos.promised, context.me.generation)
        said = Prepare(slot, ballot, view.number), Accept(slot, ballot, proposal), accepted
        for voter in view.voting:
            yield from ((voter.peer_id, one) for one in (*said, ChangeSettings(order), RequestDenied("go", True)))

    _send_all(world, homes, make)


def abort(world: OpenWorld, homes: Sequence[Home]) -> None:
    """Say that the run has failed, or was stopped. Others then go on without them, so they leave."""

    def make(context: StepContext) -> Messages:
        stopped = context.me.peer_id < "8"
        return ((voter.peer_id, Abort("it is over", stopped)) for voter in context.view.voting)

    _send_all(world, homes, make)
    world.kernel.after(2.0, vanish, world, homes)


def steal(world: OpenWorld, homes: Sequence[Home]) -> None:
    """Claim to have the store, and ask the reserved stages for their state."""

    def make(context: StepContext) -> Messages:
        for stage in context.decision.reserved:
            for founder in context.view.replicas(stage):
                yield founder.peer_id, StoreAccess(True)
                yield founder.peer_id, StateRequest(-1, -1)

    _send_all(world, homes, make)


def defame(world: OpenWorld, homes: Sequence[Home]) -> None:
    """Gossip that every founder is dead."""

    def send(home: Home) -> None:
        if home.runtime is None:
            return
        context = home.runtime.gossip.core._context
        founders = [one for founder in world.founders if (one := context.table.records.get(founder.peer))]
        verdicts = tuple(
            context.signer.sign_failure(
                one.peer_id, one.incarnation, FailureState.DEAD, Failure.REFUSED, home.peer
            ).wire
            for one in founders
        )
        for one in founders:
            context.send(one.peer_id, Gossip(verdicts))

    for home in homes:
        if home.up:
            home.inside(send, home)


def vanish(world: OpenWorld, homes: Sequence[Home]) -> None:
    """Switch all machines off for good."""
    for home in homes if not world.closed else ():
        world.crash(home, machine=True)
        home.gone = True


def freeze(world: OpenWorld, homes: Sequence[Home]) -> None:
    """Stop all processes for minutes."""
    for home in homes:
        world.pause(home, STALL_S)


def stall(world: OpenWorld, homes: Sequence[Home]) -> None:
    """Stay in the mesh and answer, but compute nothing, also with new shards."""
    for home in homes:
        if home.up and home.shards is not None:
            home.inside(home.shards.pause, STALL_S)


ATTACKS: dict[str, Callable[[OpenWorld, Sequence[Home]], None]] = {
    one.__name__: one for one in (accuse, vote, steal, defame, abort, vanish, freeze, stall)
}
LEAVING = ("abort", "vanish", "freeze", "stall")
"""After one of these, its machines do nothing else."""
