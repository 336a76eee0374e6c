"""The direct links of a world's shards: offers, and pulls that take virtual time and may be aborted.

It follows `actors/shards/direct/`. A pull fails at once if its peer has died, and at its deadline if that is frozen or
cut off. The seed also aborts some pulls for no reason, and lets some links never form.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any

import numpy as np

from actors.interface.direct_links import kept_for_checks
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects, events
from actors.steps.shared.arrays import KeptGradient, digest
from actors.steps.shared.endpoints import Endpoint, Handle, has_handle
from actors.steps.shared.shard_jobs import Job, Tensors
from orchestrator.testing.home import DOWN, Condition
from tests.worlds.nodes import Node, World
from tests.worlds.steps.exact_model import LENGTH, Engine, Vector, parameter_hash

POLL_S = 0.05
DEADLINE_TIMEOUTS = 0.5
Key = tuple[Any, ...]
Transfer = Generator[float, None, Any]
"""Yields how long it waits."""


class _PullError(Exception):
    def __init__(self, reason: str, peer: str = "") -> None:
        self.failure = events.TransferFailure(reason, peer)


@dataclass
class Rank:
    """The links of one build of a participant's shards."""

    node: Node[StepProtocol]
    engine: Engine
    endpoint: Endpoint
    opened: dict[str, int] = field(default_factory=dict)
    """Peer -> the id of its endpoint."""
    offers: dict[Key, Any] = field(default_factory=dict)
    read: list[Key] = field(default_factory=list)
    """The results that have been pulled, the oldest first."""
    fetched: dict[Key, list[tuple[int, Any]]] = field(default_factory=dict)
    aborted_up_to: int = 0
    lends_averages: bool = False
    lent_commit: int | None = None
    state_readers: int = 0
    state_pulls: Counter[Key] = field(default_factory=Counter)

    def withdraw(self, is_ended: Callable[[Key], bool]) -> None:
        self.offers = {key: offer for key, offer in self.offers.items() if not is_ended(key)}


class DirectLinks:
    """Those of all participants.

    Args:
        world: whose nodes, network and clock they use.
        engines: the present shards of each peer.
        seed: decides how reliable the links are.
    """

    def __init__(self, world: World[StepProtocol], engines: dict[str, Engine], seed: int) -> None:
        self._world = world
        self._engines = engines
        self._rng = rng = random.Random(f"links {seed}")
        self.abort_share = rng.choice([0.0, 0.02, 0.1, 0.3])
        self.state_s = 0.0
        """The time for which a state is under way, and in which helpers may begin to share it."""
        self.blocked_share = rng.choice([0.0, 0.0, 0.0, 0.3])
        """Of the ordered pairs, whose links never form."""
        self.lacking_share = rng.choice([0.0, 0.0, 0.0, 0.1])
        """Of the shards that cannot listen, and of the averages for which there is no room."""
        self._blocked: dict[tuple[str, str], bool] = {}
        self._ids = count(1)
        self._ranks: dict[str, Rank] = {}
        self.reached: Counter[str] = Counter()
        """The kinds of transfers that have ended, and how."""

    def start(self, node: Node[StepProtocol], ready: events.ShardsReady) -> events.ShardsReady:
        """Give new shards their endpoint."""
        self._ranks.pop(node.peer, None)
        if not node.core.context.setup.has_direct_links:
            return ready
        if self._rng.random() < self.lacking_share:
            return replace(ready, why_no_endpoint="its shards cannot listen")
        endpoint = Endpoint(next(self._ids), (node.name,), b"")
        self._ranks[node.peer] = Rank(node, self._engines[node.peer], endpoint)
        return replace(ready, endpoint=endpoint)

    def rank_of(self, peer: str) -> Rank | None:
        """Return the links of a peer's shards, while these live."""
        rank = self._ranks.get(peer)
        is_alive = rank is not None and rank.engine is self._engines[peer] and rank.node.condition not in DOWN
        return rank if is_alive else None

    # --- transfers -----------------------------------------------------------------------------------------------

    def advance(self, rank: Rank, transfer: Transfer, then: Callable[[Any], None]) -> None:
        """Let a transfer go on until it returns an event, or its shards are gone."""
        if self.rank_of(rank.node.peer) is not rank:
            return
        try:
            seconds = POLL_S if rank.engine.paused_until > self._world.now else next(transfer)
        except StopIteration as end:
            then(end.value)
        else:
            self._world.kernel.after(seconds, self.advance, rank, transfer, then)

    def _pull(self, rank: Rank, peer: str, key: Key | None, is_wanted: Callable[[], bool] | None = None) -> Transfer:
        """Return what a peer offers; None only tests the link. With `is_wanted`, the offer is awaited."""
        kind = key[0] if key else "test"
        try:
            values = yield from self._pulled(rank, peer, key, is_wanted)
        except _PullError as error:
            self.reached[f"aborted transfer: {kind}, {error.failure.reason}"] += 1
            raise
        self.reached[f"direct transfer: {kind}"] += 1
        return values

    def _pulled(self, rank: Rank, peer: str, key: Key | None, is_wanted: Callable[[], bool] | None) -> Transfer:
        world = self._world
        endpoint = rank.opened.get(peer)
        silent_s = 0.0
        yield self._rng.uniform(0.001, 0.1)
        while True:
            source = self.rank_of(peer)
            if endpoint is None or rank.opened.get(peer) != endpoint:
                raise _PullError("the link is closed", peer)
            if source is None or source.endpoint.id != endpoint:
                raise _PullError("the peer has died", peer)
            if self._is_silent(rank, source):
                silent_s += POLL_S
                if silent_s > DEADLINE_TIMEOUTS * rank.node.core.context.setup.min_timeout_s:
                    raise _PullError("the peer is silent", peer)
            elif is_wanted is not None and not is_wanted():
                raise _PullError("it is not wanted")
            elif key is None or key in source.offers:
                break
            elif is_wanted is None:
                raise _PullError("it is not offered")
            yield POLL_S
        if key and key[0] == "state":
            source.state_pulls[key] += 1
        if self._rng.random() < self.abort_share:
            world.say(rank.node, ("aborted", str(key)))
            raise _PullError("the connection has broken", peer)
        return key and source.offers[key]

    def _is_silent(self, rank: Rank, source: Rank) -> bool:
        pair = (rank.node.peer, source.node.peer)
        network = self._world.network
        is_cut = network.blocked(*pair) or network.blocked(*reversed(pair))
        is_frozen = source.node.condition is Condition.PAUSED or source.engine.paused_until > self._world.now
        return self._blocked.setdefault(pair, self._rng.random() < self.blocked_share) or is_cut or is_frozen

    # --- beside the queue of jobs --------------------------------------------------------------------------------

    def perform(self, node: Node[StepProtocol], effect: effects.LinkOperation) -> None:
        """Carry out an operation at once."""
        if (rank := self.rank_of(node.peer)) is None:
            return

        def answer(event: events.Event) -> None:
            self._world.deliver(node, node.generation, event)

        match effect:
            case effects.OpenLink(peer, endpoint):
                rank.opened[peer] = endpoint.id
                self.advance(rank, self._open(rank, effect), answer)
            case effects.CloseLink(peer):
                rank.opened.pop(peer, None)
            case effects.FetchTensor():
                self.advance(rank, self._fetch(rank, effect), answer)
            case effects.AbortAverage(number):
                rank.aborted_up_to = max(rank.aborted_up_to, number)

    def _open(self, rank: Rank, effect: effects.OpenLink) -> Transfer:
        try:
            yield from self._pull(rank, effect.peer, None)
        except _PullError as error:
            return events.LinkOpened(effect.peer, effect.endpoint.id, error.failure)
        return events.LinkOpened(effect.peer, effect.endpoint.id)

    def _fetch(self, rank: Rank, effect: effects.FetchTensor) -> Transfer:
        key = ("result", int(effect.handle[0, Handle.JOB]))
        try:
            result = yield from self._pull(rank, effect.peer, key)
        except _PullError as error:
            return events.TensorFetched(effect.number, failure=error.failure)
        rank.fetched.setdefault(_name(effect.handle), []).append((effect.step, result))
        source = self._ranks[effect.peer]
        if key not in source.read:
            source.read.append(key)
        return events.TensorFetched(effect.number, 4)

    # --- in the queue of jobs ------------------------------------------------------------------------------------

    def offer(self, node: Node[StepProtocol], job: Job, tensors: Tensors) -> Tensors:
        """Return the handle of a job's result, if a peer will pull that."""
        if not job.reader or not tensors:
            return tensors
        rank = self._ranks[node.peer]
        rank.offers["result", job.number] = ((job.step, job.index), tensors)
        while len(rank.read) > kept_for_checks(node.core.context.setup):
            rank.offers.pop(rank.read.pop(0), None)
        return (np.array([[rank.endpoint.id, job.number, 0, 1, 0, 1]], np.int64),)

    def values_of(self, node: Node[StepProtocol], payload: Any, step: int, index: int, *, takes: bool) -> Any:
        """Return the tensors that a payload stands for. They have to be here, and to be those of this microbatch."""
        if not has_handle(payload):
            return payload
        fetches = self._ranks[node.peer].fetched.get(_name(payload[0]))
        if not fetches:
            raise self._world.violation(f"{node.name} computes with a tensor that its shards have not fetched")
        _, (microbatch, tensors) = fetches.pop() if takes else fetches[-1]
        if microbatch != (step, index):
            raise self._world.violation(f"{node.name} takes the tensor of {microbatch} for that of {step, index}")
        return tensors

    def release(self, node: Node[StepProtocol], effect: effects.ReleaseTensors) -> None:
        """Free fetched tensors."""
        for handle in effect.handles:
            del self._ranks[node.peer].fetched.get(_name(handle), [])[-1:]

    def has_room(self) -> bool:
        """Whether there is memory for an average."""
        return self._rng.random() >= self.lacking_share

    def average(self, rank: Rank, effect: effects.AverageGradient, gradient: Vector) -> Transfer:
        """A reduce-scatter and an all-gather."""

        def is_wanted() -> bool:
            return effect.number > rank.aborted_up_to

        replicas = len(effect.replicas)
        others = dict(enumerate(effect.replicas))
        del others[effect.replicas.index(rank.node.peer)]
        rank.withdraw(lambda key: key[0] == "sums")
        rank.offers["gradient", effect.attempt] = gradient
        average = gradient.copy()
        try:
            for peer in others.values():
                average += yield from self._pull(rank, peer, ("gradient", effect.attempt), is_wanted)
            rank.offers["sums", effect.attempt] = average.copy()
            for place, peer in others.items():
                sums = yield from self._pull(rank, peer, ("sums", effect.attempt), is_wanted)
                average[place::replicas] = sums[place::replicas]
        except _PullError as error:
            return events.GradientAveraged(effect.number, failure=error.failure)
        finally:
            rank.withdraw(lambda key: key[0] == "gradient")
        rank.engine.kept[effect.number] = average
        squares = float(np.square(average, dtype=np.float64).sum())
        return events.GradientAveraged(effect.number, squares, int.from_bytes(digest(average)[:8]), average.nbytes)

    def before_update(self, node: Node[StepProtocol], step: int, average: Vector) -> None:
        """End a step."""
        if (rank := self.rank_of(node.peer)) is None:
            return
        rank.withdraw(lambda key: key[0] == "result")
        rank.read.clear()
        rank.fetched = {name: all_ for name, all_ in rank.fetched.items() if any(of > step for of, _ in all_)}
        rank.withdraw(lambda key: key[0] == "state" and 0 < rank.state_readers <= rank.state_pulls[key])
        rank.withdraw(lambda key: key[0] == "share")
        if rank.lends_averages:
            rank.offers["average", step + 1] = average

    def lend(self, rank: Rank, effect: effects.Lend) -> events.Lent:
        """Offer what the effect names, and nothing else."""
        after = effect.averages_after
        rank.withdraw(lambda key: key[0] == "average" and (after is None or key[1] <= after))
        if effect.state != rank.lent_commit:
            rank.withdraw(lambda key: key[0] == "state")
            rank.state_pulls.clear()
            if effect.state is not None:
                rank.offers["state", effect.state] = rank.engine.state()
        if ("share", effect.shared) not in rank.offers:
            rank.withdraw(lambda key: key[0] == "share")
            if effect.shared is not None:
                rank.offers["share", effect.shared] = rank.engine.state()
        rank.lent_commit = effect.state
        rank.state_readers = effect.readers
        rank.lends_averages = after is not None
        return events.Lent(effect.state)

    def borrow_state(self, rank: Rank, effect: effects.LoadState) -> Transfer:
        """Until it has all of the state, the engine holds nonsense."""
        engine = rank.engine
        engine.load(np.full(LENGTH + 1, -7, np.float32))
        try:
            state = (yield from self._pull(rank, effect.lender, ("state", effect.commit))).copy()
        except _PullError as error:
            return events.StateNotLoaded(effect.commit, error.failure.reason, error.failure)
        if self.state_s:
            yield self.state_s
        helped = []
        sources = 1 + len(effect.helpers)
        for place, helper in enumerate(effect.helpers, 1):
            with suppress(_PullError):
                shared = yield from self._pull(rank, helper, ("share", effect.commit))
                state[place::sources] = shared[place::sources]
                helped.append(helper)
        engine.load(state)
        return events.StateLoaded(effect.commit, parameter_hash(rank.node.core.stage, engine.parameters), tuple(helped))

    def borrow_average(self, rank: Rank, effect: effects.BorrowAverage) -> Transfer:
        """Pull the average that leads to a commit."""
        borrowed = events.AverageBorrowed(effect.commit)
        kept: KeptGradient = borrowed.average
        try:
            rank.engine.kept[kept.number] = yield from self._pull(rank, effect.lender, ("average", effect.commit))
        except _PullError as error:
            return events.AverageBorrowed(effect.commit, error.failure)
        return borrowed


def _name(handle: Any) -> Key:
    return int(handle[0, Handle.ENDPOINT]), int(handle[0, Handle.JOB])
