"""A replica on the routes of answers: keeps their caches, computes their pieces in batches, and passes them on."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

import numpy as np

from actors.inference.serving.batching import HostedRoute, PromptPace, next_batch
from actors.inference.serving.cache_room import CacheRoom
from actors.inference.serving.context import STALLED_TICKS, TIMEOUT_TICKS, ServingContext
from actors.inference.serving.drafts import DraftPolicy
from actors.inference.serving.events import BatchComputed, ComputeBatch, KeepVersions
from actors.inference.serving.messages import (
    MAX_VERSIONS,
    PIECE,
    Activations,
    Chosen,
    Obstacle,
    OpenRoute,
    Piece,
    ReplicaStatus,
    RouteOpened,
    RouteRefused,
    StatusRequest,
    Tokens,
)
from actors.inference.serving.request_check import token_array
from actors.inference.serving.requests import Ending
from actors.steps.shared.effects import RestartShards
from sharding.generation.batch import Array, Batch, BatchResult, NewSequence

LEASE_TICKS = TIMEOUT_TICKS // 2
"""Ticks without a status request from an entry, after which its KV caches and the weight copies for it are freed."""

# A batch is stuck after this many ticks, if it also has taken this many times as long as any before.
STUCK_TICKS = 8
STUCK_FACTOR = 10

SMOOTHING = 0.2
"""Weight of the newest batch in the measured time."""
DRAFTING_ROUTES = 3
"""The most open routes with which speculative decoding is used. With more, rejected drafts would slow the others."""


# With which weights a replica can answer. In a run that trains, they are copies, which no commit changes.


class KeptVersions:
    """A copy is made when an entry wants the commit that the shards hold, and stays while one wants it."""

    def __init__(self, context: ServingContext) -> None:
        self._context = context
        self._copies: tuple[int, ...] = ()

    @property
    def versions(self) -> tuple[int, ...]:
        """Those with which a route can be opened."""
        situation = self._context.situation
        if situation.held < 0 or situation.stage < 0 or situation.has_ended:
            return ()
        return self._copies if self._context.setup.copies_commits else (situation.held, *situation.others)

    def update(self, wanted: Collection[int], in_use: Collection[int]) -> None:
        """Drop and make copies. That of the last commit stays for the next request."""
        context = self._context
        held = self._context.situation.held
        if not context.situation.is_built:
            self._copies = ()
        if not (context.setup.copies_commits and context.situation.is_built):
            return
        copies = tuple(one for one in self._copies if one in in_use or (held >= 0 and (one in wanted or one == held)))
        can_copy = held >= 0 and not context.situation.is_changing and len(copies) < MAX_VERSIONS
        if can_copy and held in wanted and held not in copies:
            copies += (held,)
        if copies != self._copies:
            self._copies = copies
            context.out.append(KeepVersions(copies))


@dataclass
class Lease:
    """The last request of an entry."""

    request: StatusRequest
    at: int
    told: tuple[int, tuple[int, ...]] = (-1, ())
    """The weights that the last status to it has named."""


@dataclass(frozen=True)
class RunningBatch:
    """The batch that the shards have."""

    number: int
    version: int
    pieces: tuple[tuple[HostedRoute, Array], ...]
    """Each with its token ids."""
    began: float
    began_tick: int


class Replica:
    """This participant as a hop on the routes of answers: keeps their caches, and computes their pieces in batches.

    `ServingProtocol` calls it with messages that it has checked, and calls `work` after each event. The shards have at
    most one batch at a time, so whatever arrives meanwhile joins a later one (continuous batching). The first stage
    adds the drafts of speculative decoding.

    It never repairs a route. If it lacks the weights, room or a neighbour, it frees the cache and sends `RouteRefused`,
    and the entry looks for another route. Caches of an entry that is silent for `LEASE_TICKS` are freed, too.
    """

    def __init__(self, context: ServingContext) -> None:
        self._context = context
        self.routes: dict[tuple[str, int], HostedRoute] = {}
        """(Entry, route number) -> the route."""
        self._kept = KeptVersions(context)
        self._leases: dict[str, Lease] = {}
        self.room = CacheRoom(context, self.routes)
        self._drafts = DraftPolicy(has_model=context.setup.has_draft_model)
        self._pace = PromptPace()
        self._has_tokenizer = False
        """Whether the tokenizer was sent to the shards, which need it for constrained decoding."""
        self._running: RunningBatch | None = None
        self._slots = self._batches = 0
        self._batch_s = self._longest_s = 0.0

    # Entries

    def status_requested(self, entry: str, request: StatusRequest) -> None:
        """Renew an entry's lease, and answer."""
        for route in [one for one in self.routes.values() if one.entry == entry and one.opened.number < request.oldest]:
            self.close(route, Ending.EXPIRED)
        self._leases[entry] = Lease(request, self._context.ticks)
        self._update_versions()
        self._tell_status(entry)

    def _tell_status(self, entry: str) -> None:
        context = self._context
        lease = self._leases[entry]
        running = self._running
        is_stuck = (
            running is not None
            and context.ticks - running.began_tick > STUCK_TICKS
            and context.now - running.began > STUCK_FACTOR * self._longest_s
        )
        lease.told = self._weights
        status = ReplicaStatus(
            lease.request.round,
            *lease.told,
            sum(route.entry != entry for route in self.routes.values()),
            self._batch_s,
            {peer: context.round_trip(peer) for peer in lease.request.following if peer in context.reachable},
            context.device,
            is_stuck,
            self.room.tokens(context.situation.stage),
        )
        context.send(entry, status)

    @property
    def _weights(self) -> tuple[int, tuple[int, ...]]:
        situation = self._context.situation
        return situation.held if situation.stage >= 0 and not situation.has_ended else -1, self._kept.versions

    def _update_versions(self) -> None:
        in_use = {route.opened.version for route in self.routes.values()}
        in_use |= {self._running.version} if self._running is not None else set()
        self._kept.update({version for lease in self._leases.values() for version in lease.request.versions}, in_use)
        self.room.expire(self._kept.versions)

    def open(self, entry: str, opened: OpenRoute) -> None:
        """Make room for the prompt of a route, or refuse it."""
        context = self._context
        setup = self._context.setup
        stage = self._context.situation.stage
        if stage < 0 or opened.route[stage] != context.me or opened.version not in self._kept.versions:
            context.send(entry, RouteRefused(opened.number, Obstacle.NO_WEIGHTS))
            return
        self._slots += 1
        route = HostedRoute(entry, opened, stage, self._slots, 0)
        is_last = stage == setup.stages - 1
        if neighbour := self._lost_neighbour(opened, stage):
            context.send(entry, RouteRefused(opened.number, Obstacle.NO_NEIGHBOUR, neighbour))
        elif is_last and (why := setup.scores.refusal(opened, context.spent, charges=False)):
            context.send(entry, RouteRefused(opened.number, Obstacle.NOT_ALLOWED, why=why))
        elif is_last and opened.grammar and not context.tokenizer():
            context.send(entry, RouteRefused(opened.number, Obstacle.NO_TOKENIZER))
        elif opened.capacity > self.room.tokens(stage):
            context.send(entry, RouteRefused(opened.number, Obstacle.TOO_LONG))
        elif len(self.routes) >= setup.max_requests or not self.room.admit(route):
            context.send(entry, RouteRefused(opened.number, Obstacle.NO_ROOM))
        else:
            self.routes[entry, opened.number] = route
            context.send(entry, RouteOpened(opened.number, route.cached))

    def _lost_neighbour(self, opened: OpenRoute, stage: int) -> str:
        """Only the replicas that the committed view has for the stages beside this one may send or get activations."""
        places = [(stage + step) % len(opened.route) for step in (-1, 1)]
        return next((opened.route[one] for one in places if not self._context.serves(opened.route[one], one)), "")

    def close(self, route: HostedRoute, ending: Ending, *, parks: bool = False, tokens: int = 0) -> None:
        """Free a route's KV cache or, with `parks`, keep it as a prefix cache for a later turn; see `CloseRoute`."""
        del self.routes[route.entry, route.opened.number]
        route.waiting.clear()
        self.room.release(route, parks=parks)
        done = min(route.done, max(route.confirmed, tokens))
        self._context.out.append(route.opened.ended(route.entry, route.stage, done, ending, route.cached))

    def _give_up(self, route: HostedRoute, obstacle: Obstacle, neighbour: str = "", why: str = "") -> None:
        self.close(route, Ending.REROUTED)
        self._context.send(route.entry, RouteRefused(route.opened.number, obstacle, neighbour, why))

    # Tokens and activations

    def prompt(self, route: HostedRoute, ids: Array, first: int = 0) -> None:
        """Stage 0: cut a prompt into pieces, from the first token that not all hops have."""
        if self._begin(route, first):
            route.received = len(ids)
            route.ids.extend(ids.tolist())
            route.waiting.extend((ids[at : at + PIECE],) for at in range(first, len(ids), PIECE))

    def _begin(self, route: HostedRoute, first: int) -> bool:
        """Return whether a route can begin. Only now is its score grant charged: a queued request opens many routes."""
        context = self._context
        setup = self._context.setup
        if not setup.rolls_back and first not in (0, route.cached):
            self._give_up(route, Obstacle.NO_WEIGHTS)
        elif route.stage == setup.stages - 1 and (
            why := setup.scores.refusal(route.opened, context.spent, charges=True)
        ):
            self._give_up(route, Obstacle.NOT_ALLOWED, why=why)
        route.cached = first
        route.go_on_at(first)
        return self._is_open(route)

    def piece(self, route: HostedRoute, piece: Piece, ids: Array, x: Array) -> None:
        """Later stages: take the activations of a piece."""
        if not route.received and piece.first <= route.cached and not self._begin(route, piece.first):
            return
        if route.confirmed <= piece.first <= route.done == route.received:
            route.go_on_at(piece.first)
        if piece.first != route.received:  # one was lost with a link
            self._give_up(route, Obstacle.NO_NEIGHBOUR, route.opened.route[route.stage - 1])
            return
        route.received += piece.tokens
        route.waiting.append((ids, x))

    def chosen(self, route: HostedRoute, chosen: Chosen) -> None:
        """Stage 0: a piece has passed all stages. If it has given a token, that is the next piece."""
        while route.under_way and route.under_way[0][0] <= chosen.position:
            route.under_way.popleft()
        is_next = route.confirmed + len(chosen.agreed) == chosen.position <= route.done == route.received
        if chosen.token < 0 or not is_next:
            return
        route.ids.extend(tokens := (*chosen.agreed, chosen.token))
        if route.trip is not None:
            self._drafts.learn(self._context.now, route.trip, tokens)
            route.trip = None
        if route.opened.finish(chosen.position, chosen.token) is None:
            route.go_on_at(chosen.position)
            route.received += 1
            route.waiting.append((token_array((chosen.token,)),))

    # Batches

    def work(self) -> None:
        """Give the shards the next batch, if they have none."""
        if self._running is not None:
            return
        context = self._context
        hosted = self.routes.values()
        routes = next_batch(hosted, self._pace.rows(hosted, context.now, self._drafts.plain_s))
        for route in routes:
            # Without room, the youngest answer goes back to its entry's queue. All hops agree on which one that is.
            while self._is_open(route) and not self.room.grow(route, route.given + len(route.waiting[0][0])):
                self._give_up(max(hosted, key=lambda one: (one.opened.number, one.entry)), Obstacle.NO_ROOM)
        routes = list(filter(self._is_open, routes))
        if not (routes or self.room.freed):
            return
        self._batches += 1
        if routes and routes[0].stage == 0:
            self._begin_trips(routes)
        batch = self._batch_of(routes)
        given = tuple((route, route.waiting.popleft()[0]) for route in routes)
        for route, ids in given:
            route.given = route.given + len(ids)
            route.turn = self._batches
        self.room.freed = []
        self._running = RunningBatch(self._batches, batch.version, given, context.now, context.ticks)
        context.out.append(ComputeBatch(self._batches, batch))

    def _begin_trips(self, routes: Sequence[HostedRoute]) -> None:
        """Stage 0: note what is under way, and add drafts."""
        now = self._context.now
        setup = self._context.setup
        self._pace.sent(self._batches, sum(len(one.waiting[0][0]) for one in routes if not one.is_decoding), now)
        is_calm = len(self.routes) <= DRAFTING_ROUTES and all(one.is_decoding for one in self.routes.values())
        for route in routes:
            route.under_way.append((route.given + len(route.waiting[0][0]), self._batches))
            if is_calm:
                most = min(setup.max_drafts, route.opened.max_drafts, route.opened.capacity - route.received)
                route.trip = self._drafts.plan(now, route.ids, most * self.room.grow(route, route.received + most))
                route.waiting[0] = (token_array((route.ids[-1], *route.trip.drafts)),)
                route.received += len(route.trip.drafts)

    def _batch_of(self, routes: Sequence[HostedRoute]) -> Batch:
        context = self._context
        freed = tuple(self.room.freed)
        if not routes:
            return Batch(-1, freed)
        opened = tuple(_new_sequence(route) for route in routes if not route.turn)
        needs_tokenizer = not self._has_tokenizer and any(new.grammar for new in opened)
        self._has_tokenizer |= needs_tokenizer
        ids, *inputs = map(_joined, zip(*(route.waiting[0] for route in routes), strict=True))
        return Batch(
            routes[0].opened.version,
            freed,
            opened,
            tuple((route.slot, len(route.waiting[0][0])) for route in routes),
            ids,
            inputs[0] if inputs else None,
            starts=tuple(route.given for route in routes),
            drafts=tuple(route.trip.wanted if route.trip else 0 for route in routes),
            bits=context.setup.bits,
            may_narrow=True,
            is_base=routes[0].opened.is_base,
            cache_tokens=self.room.tokens(routes[0].stage),
            tokenizer=context.tokenizer() if needs_tokenizer else b"",
        )

    def computed(self, event: BatchComputed) -> None:
        """Pass the results on, in one message for each receiver."""
        context = self._context
        running = self._running
        if running is None or running.number != event.number:
            return
        self._running = None
        seconds = context.now - running.began
        self._longest_s = max(self._longest_s, seconds)
        result = BatchResult.of(event.result)
        pieces = []
        if running.pieces and all(len(ids) == 1 for _, ids in running.pieces) and not result.drafts:
            self._batch_s += (SMOOTHING if self._batch_s else 1.0) * (seconds - self._batch_s)
        for number, (route, given) in enumerate(running.pieces):
            ids = given
            if result.drafts and (trip := route.trip) is not None:
                trip.drafts += (drafts := result.drafts[number])
                trip.drafting_s = result.drafting_s
                trip.draft_s = result.draft_s
                ids = token_array((*given, *drafts))
                route.received = route.given = route.given + len(drafts)
            route.confirmed = route.done + (1 if route.done >= route.opened.prompt_tokens else len(ids))
            route.done += len(ids)
            pieces.append((route, ids))
        if pieces and pieces[0][0].stage == context.setup.stages - 1:
            self._send_tokens([route for route, _ in pieces], result)
        else:
            self._send_activations(pieces, result.values)

    def _is_open(self, route: HostedRoute) -> bool:
        return self.routes.get((route.entry, route.opened.number)) is route

    def _send_activations(self, pieces: Sequence[tuple[HostedRoute, Array]], x_RW: Array) -> None:
        parts: defaultdict[str, list[tuple[Piece, Array, Array]]] = defaultdict(list)
        row = 0
        for route, ids in pieces:
            if self._is_open(route):
                piece = Piece(route.entry, route.opened.number, route.done - len(ids), len(ids))
                parts[route.opened.route[route.stage + 1]].append((piece, ids, x_RW[row : row + len(ids)]))
            row += len(ids)
        for peer, found in parts.items():
            described, *arrays = zip(*found, strict=True)
            self._context.send(peer, Activations(described), tuple(map(_joined, arrays)))

    def _send_tokens(self, routes: Sequence[HostedRoute], result: BatchResult) -> None:
        parts: defaultdict[str, list[Chosen]] = defaultdict(list)
        for number, (route, last) in enumerate(zip(routes, result.values.tolist(), strict=True)):
            tokens = (*(result.agreed[number] if result.agreed else ()), last)
            opened = route.opened
            end = next((at for at, token in enumerate(tokens) if token in opened.end_ids), len(tokens) - 1)
            chosen = Chosen(route.entry, opened.number, route.confirmed + end, tokens[end], tokens[:end])
            for peer in dict.fromkeys((opened.route[0], route.entry)) if self._is_open(route) else ():
                if peer == route.entry and result.scores and result.scores[number]:  # a whole batch would be too large
                    self._context.send(peer, Tokens((replace(chosen, scores=result.scores[number]),)))
                else:
                    parts[peer].append(chosen)
        for peer, found in parts.items():
            self._context.send(peer, Tokens(tuple(found)))

    # Losses and time

    def mesh_changed(self) -> None:
        """Peers have come or gone, or the situation has changed."""
        context = self._context
        for route in list(self.routes.values()):
            if route.entry not in context.reachable:
                self.close(route, Ending.EXPIRED)
            elif route.stage != context.situation.stage or route.opened.version not in self._kept.versions:
                self._give_up(route, Obstacle.NO_WEIGHTS)
            elif neighbour := self._lost_neighbour(route.opened, route.stage):
                self._give_up(route, Obstacle.NO_NEIGHBOUR, neighbour)
        if not context.situation.is_built:
            self.room.freed = []
            self.room.parked = {}
            self._running = None
            self._has_tokenizer = False
        self._update_versions()
        for entry, lease in self._leases.items():
            is_awaited = lease.request.versions or min(lease.told[0], self._weights[0]) < 0
            if lease.told != self._weights and is_awaited:
                self._tell_status(entry)

    def tick(self) -> None:
        """Free what silent entries have reserved, and give up shards that do not answer."""
        context = self._context
        running = self._running
        self._leases = {entry: one for entry, one in self._leases.items() if context.ticks - one.at <= LEASE_TICKS}
        for route in [route for route in self.routes.values() if route.entry not in self._leases]:
            self.close(route, Ending.EXPIRED)
            context.send(route.entry, RouteRefused(route.opened.number, Obstacle.NO_WEIGHTS))
        self._update_versions()
        is_overdue = running is not None and context.ticks - running.began_tick == STALLED_TICKS
        if is_overdue and not context.setup.trains:  # the step protocol watches those that train
            context.out.append(RestartShards(f"the shards of {context.name(context.me)} did not finish a batch"))


def _new_sequence(route: HostedRoute) -> NewSequence:
    opened = route.opened
    answer = (opened.answered, opened.grammar, opened.score_from, opened.alternatives)
    return NewSequence(route.slot, opened.prompt_tokens, opened.capacity, opened.rule, route.source, *answer)


def _joined(arrays: Sequence[Array]) -> Array:
    return arrays[0] if len(arrays) == 1 else np.concatenate(arrays)
