"""One whole participant that is ready for a step, driven event by event."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from actors.steps.consensus.commit_record import Traffic
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.leader_messages import Plan, StartAveraging
from actors.steps.consensus.messages import Decided
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects
from actors.steps.shared.events import Applied, Event, GradientExported, PeerUp, ShardsReady, StateRestored
from actors.steps.shared.shard_jobs import Job, Purpose
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.recovery.saver import record
from tests.actors.steps.support.parts import SETUP, STEP, decision, hash_of_average, vector, voters
from tests.actors.steps.support.signatures import PeerSignatures, as_sent
from tests.worlds.steps.setups import changed_setup

READY = ShardsReady("built", 10, True, gradient_length=2, state_length=5)


class Whole:
    """A member that has heard of the decision before the step, and has got its parameters from a checkpoint.

    Args:
        me: who it is; who is no member has no vote.
        layout: replicas of each stage.
        leader: of the next slot.
        ready: whether its shards hold the step's parameters; else they are built, and what they need is asked for.
        decided: fields of the decision that differ.
        setup: fields of the setup that differ.
    """

    def __init__(
        self,
        me: str = "s0a",
        layout: tuple[int, ...] = (2, 2),
        leader: str = "s1b",
        *,
        ready: bool = True,
        decided: dict[str, Any] | None = None,
        **setup: Any,
    ) -> None:
        members = voters(*layout)
        mine = next((member for member in members if member.peer_id == me), Voter(me, 1, me.upper(), 0))
        values = {"stages": len(layout), "first_commit": STEP if ready else 0, "resumed_timeline": 0, **setup}
        self.now = 0.0
        self.out: list[Any] = []
        self.core = StepProtocol(
            changed_setup(SETUP, **values), mine, (), Traffic, PeerSignatures(me), owner_signed=lambda message: True
        )
        for member in members:
            self.tell(PeerUp(member.peer_id))
        self.newest = decision(members, leader, **(decided or {}))
        self.hear(next(member.peer_id for member in members if member.peer_id != me), Decided(self.newest))
        self.tell(READY)
        if ready:
            self.tell(StateRestored(STEP, "parameters"))
        self.out.clear()

    @property
    def context(self) -> StepContext:
        return self.core.context

    def tell(self, event: Event) -> list[Any]:
        """Handle an event; return its effects."""
        out = self.core.handle(self.now, event)
        self.out += out
        return out

    def hear(self, peer: str, message: object, *tensors: Any) -> list[Any]:
        """Handle a message; return its effects."""
        *before, last = as_sent(self.context, peer, message)
        for event in before:
            self.tell(event)
        return self.tell(replace(last, tensors=tensors))

    def plan(
        self, train: dict[int, PlannedRoute] | None = None, validate: dict[int, PlannedRoute] | None = None
    ) -> None:
        """The leader's first plan of the slot, with these routes; all members work."""
        context = self.context
        workers = tuple(member.peer_id for member in context.view.members)
        routes = {(Purpose.VALIDATE, index): route for index, route in (validate or {}).items()}
        routes |= {(Purpose.TRAIN, index): route for index, route in (train or {}).items()}
        made = Plan(context.paxos.slot, 0, 1, STEP, context.route_table(routes), workers, ())
        self.hear(context.leader.peer_id, made)

    def way(self, *replicas: str, origin: str) -> PlannedRoute:
        """A route that the first plan of the slot chooses."""
        return PlannedRoute((self.context.paxos.slot, 0, 1), origin, replicas)

    def commit(self, group: tuple[str, ...] = ("s0a",)) -> None:
        """The next step is averaged by `group`, which is the participant alone, decided, and applied."""
        leader, slot = self.context.leader.peer_id, self.context.paxos.slot
        self.hear(leader, StartAveraging(slot, 0, 99, self.context.step, {self.context.me.stage: group}, {}))
        export = self.wanted(effects.ExportGradient)[-1]
        self.tell(GradientExported(export.step, export.number, vector(1, 2), frozenset()))
        step = self.context.step + 1
        averages = {self.context.me.stage: hash_of_average(vector(1, 2), 1)}
        following = replace(self.newest, slot=slot, step=step, record=record(step), averages=averages)
        self.hear(leader, Decided(following))
        self.tell(Applied(step - 1, "new"))

    def mail(self, *kinds: type) -> list[tuple[str, Any]]:
        """Messages of these kinds since the last `clear`, each with its receiver."""
        found = [(effect.to, effect.message) for effect in self.out if isinstance(effect, effects.Send)]
        return [(to, message) for to, message in found if isinstance(message, kinds)]

    def wanted(self, kind: type) -> list[Any]:
        """Effects of this kind since the last `clear`."""
        return [effect for effect in self.out if isinstance(effect, kind)]

    def notes(self) -> list[str]:
        """Kinds of the run events since the last `clear`."""
        return [effect.event.kind for effect in self.wanted(effects.Notify)]

    def jobs(self) -> list[Job]:
        """Jobs of the shards since the last `clear`."""
        return [effect.job for effect in self.wanted(effects.Compute)]

    def clear(self) -> None:
        """Forget all effects so far."""
        self.out.clear()
