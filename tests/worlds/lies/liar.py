"""A participant that lies: it runs the protocol, and something else is sent in place of its messages."""

from __future__ import annotations

import dataclasses
import math
import random
from collections import Counter
from collections.abc import Callable, Sequence
from enum import Enum, StrEnum
from itertools import product
from typing import Any, TypeVar

from actors.lies.liar import not_a_number
from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.messages import Accept, Accepted, Endorsed, Prepare, Promise
from actors.steps.consensus.proof import Vote
from actors.steps.shared.effects import Send
from actors.steps.shared.events import Received
from actors.steps.shared.step_state import StepContext
from orchestrator.testing.faults import WorldFault
from tests.worlds.steps.world import StepWorld

MessageT = TypeVar("MessageT")
FLOATS = (0.0, -1.0, 1e300, math.nan, math.inf)
SIGNED = ("signature", "votes")
"""Fields that no one can change so that they stay valid."""
MAX_KNOWN = 64
"""Messages of each class that a liar remembers."""
SPLIT_S = 80.0
"""A world gives up after 100 s if no participant holds the newest commit, which only the liar may know of."""


class Mutation:
    """Changes one value in a message, so that it still fits the schema.

    Args:
        rng: chooses what to change.
        words: strings that mean something in the run, such as peer ids.
    """

    def __init__(self, rng: random.Random, words: tuple[str, ...]) -> None:
        self._rng = rng
        self._words = words

    def changed(self, message: MessageT) -> MessageT:
        """Return the message with one to three other values."""
        for _ in range(self._rng.randint(1, 3)):
            message = self._value(message)
        return message

    def _value(self, value: Any) -> Any:
        rng = self._rng
        match value:
            case bool():
                return not value
            case Enum():
                return rng.choice(list(type(value)))
            case int():
                return rng.choice([value + 1, value - 1, 0, -1, 2 * value + 1, 1 << 40])
            case float():
                return rng.choice([*FLOATS, 2 * value])
            case str():
                return rng.choice([*self._words, ""])
            case bytes():
                return rng.choice([b"", value[::-1]])
            case tuple() | list():
                return type(value)(self._items(list(value)))
            case dict():
                pairs = self._items([[key, item] for key, item in value.items()])
                return {pair[0]: pair[1] for pair in pairs if len(pair) == 2}
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            names = [field.name for field in dataclasses.fields(value) if field.name not in SIGNED]
            if names:
                name = rng.choice(names)
                return dataclasses.replace(value, **{name: self._value(getattr(value, name))})
        return value

    def _items(self, items: list[Any]) -> list[Any]:
        """Leave one out, repeat one, or change one."""
        if not items:
            return items
        place = self._rng.randrange(len(items))
        action = self._rng.random()
        if action < 0.3:
            del items[place]
        elif action < 0.4:
            items.append(items[place])
        else:
            items[place] = self._value(items[place])
        return items


class Tampering(StrEnum):
    """What a liar does with a message."""

    FORGED = "forged"
    """It also sends what another participant has sent, with other values, as its own."""
    REPLAYED = "replayed"
    """It also sends an earlier message of its own."""
    MUTATED = "mutated"
    """It sends other values."""
    WITHHELD = "withheld"
    """It sends nothing."""
    EQUIVOCATED = "equivocated"
    """It sends other values to half of the participants."""


class RandomLiar:
    """One lying participant.

    Args:
        rng: chooses the lies.
        peers: all participants.
        names: their names.
        kinds: lies to choose from.
        rate: share of its messages that are not as they should be.
        sign: signs a message again that was changed.
    """

    def __init__(
        self,
        rng: random.Random,
        peers: Sequence[str],
        names: Sequence[str],
        kinds: Sequence[Tampering],
        rate: float,
        sign: Callable[[Any], Any] = lambda message: message,
    ) -> None:
        self._rng = rng
        self._peers = peers
        self._kinds = kinds
        self._rate = rate
        self._sign = sign
        self._mutation = Mutation(rng, (*peers, *names))
        self._fooled = frozenset(rng.sample(peers, len(peers) // 2))
        """Who gets the other values when it equivocates."""
        self._seen: dict[type, list[Send]] = {}
        """Messages of all participants, by class."""
        self._sent: list[Send] = []
        self._other: tuple[Any, Any] = (None, None)
        """The last message that it equivocated about, and what the fooled ones get."""
        self.told: Counter[str] = Counter()
        """Tampering and message class -> how often."""

    def watch(self, send: Send) -> None:
        """A participant sends something, from which this one learns how messages look."""
        known = self._seen.setdefault(type(send.message), [])
        if len(known) < MAX_KNOWN:
            known.append(send)
        else:
            known[self._rng.randrange(MAX_KNOWN)] = send

    def instead(self, send: Send) -> list[Send]:
        """Return what is sent in place of a message."""
        self._sent = [*self._sent[-MAX_KNOWN:], send]
        if self._rng.random() >= self._rate:
            return [send]
        lie = self._rng.choice(self._kinds)
        told = self._told(lie, send)
        self.told[f"{lie} {type(told[-1].message if told else send.message).__name__}"] += 1
        return told

    def _told(self, lie: Tampering, send: Send) -> list[Send]:
        rng = self._rng
        match lie:
            case Tampering.FORGED:
                template = rng.choice(self._seen[rng.choice(list(self._seen))])
                if isinstance(template.message, GradientSlice):  # another's values as one's own are a wrong gradient
                    return [send]
                return [send, self._changed(template, rng.choice([send.to, *self._peers]))]
            case Tampering.REPLAYED:
                old = rng.choice(self._sent)
                return [send, Send(rng.choice([old.to, *self._peers]), old.message, old.payload)]
            case Tampering.MUTATED:
                return [self._changed(send, send.to)]
            case Tampering.WITHHELD:
                return []
            case Tampering.EQUIVOCATED:
                if send.to not in self._fooled:
                    return [send]
                if self._other[0] is not send.message:
                    self._other = (send.message, self._changed(send, send.to).message)
                return [Send(send.to, self._other[1], send.payload)]

    def _changed(self, send: Send, to: str) -> Send:
        """Wrong gradients are not recognised, except for those that are no number."""
        if isinstance(send.message, GradientSlice) and isinstance(send.payload, tuple):
            return Send(to, send.message, tuple(not_a_number(one) for one in send.payload))
        message = (
            send.message
            if isinstance(send.message, GradientSlice)
            else self._sign(self._mutation.changed(send.message))
        )
        return Send(to, message, send.payload)


class DoubleVoter:
    """A liar that votes for every leader, while two halves of the others cannot reach each other for some time.

    Each half is a majority with its vote. Random changes do not find this attack: it needs many fitting lies."""

    def __init__(self, world: StepWorld, rng: random.Random) -> None:
        self._world = world
        self._liar = world.named(world.liar)
        self._since = rng.uniform(5.0, 10.0)
        honest = [member.name for member in world.members if member.name != world.liar]
        rng.shuffle(honest)
        for pair in product(honest[::2], honest[1::2]):
            world.kernel.at(self._since, world.begin, WorldFault(self._since, "pair", pair, SPLIT_S))

    def intercepts(self, who: str, send: Send) -> bool:
        """Return whether a message is dropped, because it is from or for the liar. Requests for votes are granted."""
        world = self._world
        sender = self._world.named(who)
        if not 0 <= world.now - self._since < SPLIT_S or self._liar.peer not in (sender.peer, send.to):
            return False
        if sender is not self._liar and isinstance(send.message, Prepare | Accept):
            answer = Received(self._liar.peer, self._grant(send.message, sender.core.context))
            world.kernel.after(0.01, world.deliver, sender, sender.generation, answer)
        return True

    def _grant(self, request: Prepare | Accept, leader: StepContext) -> Promise | Endorsed | Accepted:
        liar = self._liar.core.context
        slot = request.slot
        ballot = request.ballot
        if isinstance(request, Prepare):
            report = MemberReport(liar.me.generation, -1, {}, 0.0, False, liar.setup.config_hash)
            return Promise(slot, ballot, None, report)
        endorsed = request.endorsement is not None and request.endorsement.ballot == ballot
        signature = liar.proofs.sign(leader.view, ballot, request.decision, Vote.ACCEPT if endorsed else Vote.ENDORSE)
        return (Accepted if endorsed else Endorsed)(slot, ballot, liar.me.generation, signature)
