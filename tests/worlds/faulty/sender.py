"""Passes what a contributor sends through its bug."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from actors.lies.liar import Liar
from actors.steps.checks.messages import CheckOrder
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.evidence import PartFinding, TwinFinding
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.consensus.schema import Channel, Message
from actors.steps.pipeline import messages as pipeline
from actors.steps.shared.effects import Effect, Send
from actors.steps.shared.shard_jobs import Payload
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.verdict import signed
from tests.worlds.faulty.bugs import TENSORS, Bug, Mode
from tests.worlds.faulty.values import Values, empty, garbage, types_of

INVENTS_EVERY_S = 5.0
"""This is often enough to meet each phase of a round."""


class FaultySender(Liar):
    """A contributor with one bug, for good.

    Args:
        bug: what it does wrong.
        invents: whether it also sends the bug's message without a cause, since its program seldom or never would.
    """

    def __init__(self, bug: Bug, *, invents: bool = False) -> None:
        super().__init__()
        self.bug = bug
        self.strikes = 0
        """The messages that were changed, withheld or added."""
        self.first_strike_at = math.inf
        self.invents = invents or bug.mode is Mode.INVENT
        self._invents_at = 0.0
        self._first: list[Any] = []
        """The first value of the field, once there is one."""
        self._previous: dict[str, Send] = {}
        """Receiver -> the last message of the bug's kind."""
        self._payloads: dict[Channel, Payload] = {Channel.CONTROL: ()}
        """The last tensors that it has sent on each channel."""

    def instead(self, effect: Effect, context: StepContext) -> list[Effect]:
        """Return what is carried out instead of an effect."""
        effects: list[Effect] = []
        for told in super().instead(effect, context):
            if isinstance(told, Send) and isinstance(told.message, Message) and isinstance(told.payload, tuple):
                self._payloads[told.message.channel] = told.payload
            effects += self.changed(told, context) if isinstance(told, Send) else [told]
        if self.invents and context.now >= self._invents_at and context.me.peer_id in context.view.peers:
            self._invents_at = context.now + INVENTS_EVERY_S
            effects += self.invented(context)
        if self.strikes:
            self.first_strike_at = min(self.first_strike_at, context.now)
        return effects

    def invented(self, context: StepContext) -> list[Effect]:
        """Return a message without a cause for each other member. Tensors go to one, or they would be a flood."""
        kind = self.bug.message
        values = _values(kind, context)
        payload = self._payloads.get(kind.channel, (np.ones(1, np.float32),) if kind.channel.tensors else ())
        send = Send("", values.invented(kind), payload)
        sends = self.changed(send, context)
        self.strikes += self.bug.mode is Mode.INVENT
        receivers = values.victims[:1] if kind.channel.tensors else values.victims
        return [replace(send, to=peer) for peer in receivers for send in sends]

    def changed(self, send: Send, context: StepContext) -> list[Send]:
        """Return what is sent in place of a message."""
        bug = self.bug
        message = send.message
        if type(message) is not bug.message or bug.mode is Mode.INVENT:
            return [send]
        if bug.only is not None and not any(getattr(message, name) is bug.only for name in types_of(bug.message)):
            return [send]
        if not bug.path:
            self.strikes += 1
            return [] if bug.mode is Mode.WITHHOLD else self._repeated(send)
        if bug.path == TENSORS:
            return [self._with_other_tensors(send)]
        values = _values(bug.message, context)
        if bug.mode is Mode.WITHHOLD:
            wrong = values.changed(message, bug.message, bug.path, empty, invents=False)
        elif bug.mode is Mode.REPEAT:
            wrong = values.changed(message, bug.message, bug.path, self._first_value, invents=False)
        else:
            wrong = values.changed(message, bug.message, bug.path, partial(values.wrong, bug.mode), invents=True)
        self.strikes += repr(wrong) != repr(message)  # equality leaves some fields out
        return [replace(send, message=wrong)]

    def _repeated(self, send: Send) -> list[Send]:
        previous = self._previous.get(send.to, send)
        self._previous[send.to] = send
        return [send, send, previous]

    def _first_value(self, value: Any, annotation: Any = None) -> Any:
        if not self._first:
            self._first.append(value)
        return self._first[0]

    def _with_other_tensors(self, send: Send) -> Send:
        if not isinstance(send.payload, tuple):  # the runtime reads these itself
            return send
        if self.bug.mode is Mode.FALSIFY:
            self.strikes += 1
            return replace(send, payload=garbage(send.payload))
        first = self._first_value(send.payload)
        if first is send.payload or list(map(np.shape, first)) != list(map(np.shape, send.payload)):
            return send
        self.strikes += 1
        return replace(send, payload=first)


def _values(kind: type[Message], context: StepContext) -> Values:
    me = context.me
    slot = context.paxos.slot
    ballot = context.paxos.promised
    number = context.plan.last_order[2]
    report = MemberReport(me.generation, context.held.commit, {}, 1.0, True, context.setup.config_hash, number)
    known: dict[str, Any] = {
        "author": me.peer_id,
        "witness": me.peer_id,
        "twin": me.peer_id,
        "name": me.name,
        "generation": me.generation,
        "stage": me.stage,
        "slot": slot,
        "ballot": ballot,
        "number": number,
        "attempt": (slot, ballot, number),
        "view_number": context.view.number,
        "decision": replace(context.decision, slot=slot),
        "step": context.step,
        "step_id": context.step_id,
        "commit": context.step,
        "timeline": context.timeline,
        "config_hash": context.setup.config_hash,
        "parameter_hash": context.held.parameter_hash,
        "report": report,
    }
    route = PlannedRoute((slot, ballot, number), me.peer_id, (me.peer_id,) * context.setup.stages)
    for (purpose, index), planned in context.plan.routes.items():
        if me.peer_id in planned.replicas:
            route = planned
            known |= {"purpose": purpose, "index": index}
    known["route"] = route
    return Values(known, _victims(kind, context, route), partial(_signed, context))


def _victims(kind: type[Message], context: StepContext, route: PlannedRoute) -> list[str]:
    """Return the other members, those first against whom such a message is most likely to count."""
    me = context.me
    is_about_neighbours = kind.__module__ == pipeline.__name__
    on_route = route.replicas if "route" in types_of(kind) else ()
    ranks = {}
    for member in context.view.members:
        is_founder = member.peer_id not in context.decision.contributors
        is_far = (member.stage == me.stage) == is_about_neighbours
        ranks[member.peer_id] = (member.peer_id not in on_route, is_founder, is_far, member.name)
    return sorted(ranks.keys() - {me.peer_id}, key=ranks.__getitem__) or [me.peer_id]


def _signed(context: StepContext, part: Any) -> Any:
    """A program with a bug signs its wrong statements like any others."""
    is_own = isinstance(part, TwinFinding) and part.twin == context.me.peer_id
    is_own |= isinstance(part, PartFinding | CheckOrder) and part.witness == context.me.peer_id
    return signed(context.proofs, replace(part, signature=b"")) if is_own else part
