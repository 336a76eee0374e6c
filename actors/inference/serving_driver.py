"""Drives the serving protocol of one participant in real time, beside its step protocol."""

from __future__ import annotations

import asyncio
import fcntl
import math
import os
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import count

from actors.inference.accounts_driver import AccountsDriver
from actors.inference.processors import shared_device
from actors.inference.published_version import PublishedVersion
from actors.inference.serving import events as serving
from actors.inference.serving.grants import SpentScores
from actors.inference.serving.protocol import ServingProtocol
from actors.inference.serving.requests import RouteEnded
from actors.inference.serving_setup import serving_setup
from actors.inference.shard_calls import Generate, KeepCopies
from actors.interface.spec import ParticipantSpec
from actors.participant.extension import ParticipantParts
from actors.participant.storage.state_dir import state_folder
from actors.steps.consensus.timeline import step_id
from actors.steps.shared import effects, events
from actors.steps.shared.step_state import StepContext
from sharding.extensions import Hook
from sharding.generation.batch import Computed

LINKS_READ_S = 1.0
"""Round trips are read from the links at most this often."""
UNMEASURED_S = 0.1
"""The time that stands for the round trip of a link that has not formed yet."""

Receive = Callable[[serving.Reply], None]


class ServingDriver:
    """Feeds events to the serving protocol in real time, and gives its replies to the gateways that wait for them.

    `Inference` passes on messages, runs `keep_time` as a task, and calls `follow` whenever the step protocol's event
    queue is empty, so that serving knows the shards' weights. The gateway's socket calls `ask` and `cancel`. `receive`
    may be called before `ask` returns, and is dropped after its last reply.

    Everything runs in one event loop, and the protocol is never re-entered. If it or an effect raises, `broken` is told
    and the error is raised again.

    Args:
        parts: of the participant, which carry out the effects.
        accounts: records the work on each finished route, and has the tokenizer.
    """

    def __init__(self, parts: ParticipantParts, accounts: AccountsDriver) -> None:
        self._parts = parts
        self._accounts = accounts
        self._clock = parts.clock
        device = shared_device(parts.spec, parts.machine)
        first_number = round(parts.clock.wall() * 1e6)
        self.protocol = ServingProtocol(
            serving_setup(parts.spec),
            parts.transport.peer_id,
            self._round_trip,
            first_number,
            device,
        )
        self.protocol.context.tokenizer = accounts.vocabulary
        self.protocol.context.spent = StoredSpentScores(parts.spec)
        self._events: deque[serving.Event] = deque()
        self._busy = False
        self._keys = count(1)
        self._receivers: dict[int, Receive] = {}
        self._round_trips: dict[str, float] = {}
        self._links_read_at = -math.inf

    def _round_trip(self, peer: str) -> float:
        now = self._clock.monotonic()
        transport = self._parts.transport
        if now - self._links_read_at > LINKS_READ_S:
            measured = {link.peer_id: link.rtt_s for link in transport.links() if link.rtt_s is not None}
            self._round_trips = {**measured, transport.peer_id: 0.0}
            self._links_read_at = now
        return self._round_trips.get(peer, UNMEASURED_S)

    # Gateways

    def ask(self, event_of: Callable[[int], serving.Requested | serving.StateRequested], receive: Receive) -> int:
        """Give the protocol a gateway's event, made with a new key; return the key. `receive` gets the replies."""
        key = next(self._keys)
        self._receivers[key] = receive
        self.handle(event_of(key))
        return key

    def cancel(self, key: int) -> None:
        """Nobody waits for these replies any more."""
        if self._receivers.pop(key, None) is not None:
            self.handle(serving.Cancelled(key))

    # Events

    def follow(
        self, context: StepContext, published: PublishedVersion | None = None, others: Sequence[PublishedVersion] = ()
    ) -> None:
        """Take over what the step protocol knows. Call it when all effects of its last event are carried out.

        Args:
            context: of the step protocol.
            published: the weights that answer in place of the last commit, if any.
            others: further model versions that a client can select (`serve.versions`).
        """
        held = context.held
        member = context.view.member(context.me.peer_id)
        is_member = member is not None and member.stage == context.me.stage and context.paxos.is_admitted

        def version(commit: int) -> int:
            return step_id(context.timeline_of(commit), commit) if commit >= 0 else -1

        situation = serving.Situation(
            context.view,
            context.me.stage if is_member else -1,
            version(context.step),
            held.built,
            version(held.commit),
            held.applying is not None or held.loading or held.restoring,
            context.finished or self._parts.log.ended_at is not None,
            tuple(one.version for one in others if one.is_loaded),
            frozenset(peer for peer in context.decision.spares if context.custody.extra_compute_s(peer)),
        )
        if published is not None:
            loaded = published.version if published.is_loaded else -1
            situation = replace(situation, newest=published.version, held=loaded, is_changing=False)
        if situation != self.protocol.context.situation:
            self.handle(situation)

    def handle(self, event: serving.Event) -> None:
        """Give an event to the protocol, and carry out its effects. Events that they cause come after all of them."""
        self._events.append(event)
        if self._busy:
            return
        self._busy = True
        try:
            while self._events:
                event = self._events.popleft()
                for effect in self.protocol.handle(self._clock.monotonic(), event):
                    self._execute(effect)
        except Exception as error:
            self._parts.broken(event, error)
            raise
        finally:
            self._busy = False

    async def keep_time(self) -> None:
        """Send a `Tick` regularly."""
        while True:
            await asyncio.sleep(self.protocol.context.setup.tick_s)
            self.handle(events.Tick())

    # Effects

    def _execute(self, effect: serving.Effect) -> None:
        parts = self._parts
        match effect:
            case effects.Send(to, message, payload):
                parts.peers.send(to, message, payload)
            case serving.ComputeBatch(number, batch):
                parts.shards.call_when_idle(Generate(batch), partial(self._computed, number))
            case serving.Answered() if effect.update.finish is None:
                if (receive := self._receivers.get(effect.key)) is not None:
                    receive(effect)
            case serving.Answered() | serving.Refused() | serving.StateKnown():
                if (receive := self._receivers.pop(effect.key, None)) is not None:
                    receive(effect)
            case serving.KeepVersions(versions):
                parts.shards.call(KeepCopies(versions), lambda answers: None)
            case RouteEnded():
                self._accounts.handle(effect)
            case effects.Notify(event):
                parts.log.add(event)
            case effects.RestartShards(reason):
                parts.shards.restart(reason)

    def _computed(self, number: int, answers: list[Computed]) -> None:
        self.handle(serving.BatchComputed(number, answers[0]))


# Keeps what each grant of scores has spent on this machine's disk, so that a restart does not renew its budget.

_STANDING_BUDGETS: Hook[Callable[[ParticipantSpec, str], int]] = Hook("actors", "participant_hooks", "standing_budget")
"""Takes the id of a grant without signatures, and returns the budget that an extension such as a club gives it."""


class StoredSpentScores(SpentScores):
    """Each grant has a file with one number. All participants of this user on this machine share it.

    Args:
        spec: the participant. Without one, no standing grant has a budget.
    """

    def __init__(self, spec: ParticipantSpec | None = None) -> None:
        super().__init__()
        self._spec = spec

    def standing_budget(self, grant: str) -> int:
        """See `SpentScores`."""
        if self._spec is None:
            return 0
        return sum(budget(self._spec, grant) for budget in _STANDING_BUDGETS.all())

    def spend(self, grant: str, tokens: int, budget: int) -> int:
        """See `SpentScores`."""
        try:
            (folder := state_folder() / "grants").mkdir(mode=0o700, parents=True, exist_ok=True)
            with open(os.open(folder / grant, os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0) as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                spent = int(file.read(32) or 0)
                if 0 < tokens <= budget - spent:
                    os.pwrite(file.fileno(), b"%d\n" % (spent + tokens), 0)  # it only grows, so nothing old remains
                    if not spent:  # a power cut could leave a new file empty, which would renew the whole budget
                        os.fsync(file.fileno())
        except ValueError:
            raise OSError("its file is damaged, or its user has no folder for state") from None
        return budget - spent
