"""A replica on the routes of answers: reserves their caches, computes their pieces in batches, and passes them on."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from actors.serving.batching import HostedRoute, next_batch
from actors.serving.context import STALLED_TICKS, TIMEOUT_TICKS, ServingContext
from actors.serving.events import BatchComputed, ComputeBatch
from actors.serving.kept_versions import KeptVersions
from actors.serving.messages import (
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
from actors.serving.request_check import token_array
from actors.serving.requests import Ending
from actors.steps.core.effects import RestartShards
from sharding.generation.batch import Array, Batch, NewSequence

LEASE_TICKS = TIMEOUT_TICKS // 2
"""Without a word from an entry, after which its caches and the copies that it wanted are freed."""
STUCK_TICKS, STUCK_FACTOR = 8, 10
"""A batch is stuck after so many ticks, if it also has taken so many times as long as any before."""
SMOOTHING = 0.2
"""Weight of the newest batch in the measured time."""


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
    """The routes that pass this participant."""

    def __init__(self, context: ServingContext) -> None:
        self._context = context
        self.routes: dict[tuple[str, int], HostedRoute] = {}
        """By entry and number."""
        self._kept = KeptVersions(context)
        self._leases: dict[str, Lease] = {}
        self._freed: list[int] = []
        """Slots whose caches go with the next batch, before it makes any."""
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
        context, lease, running = self._context, self._leases[entry], self._running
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

    def open(self, entry: str, opened: OpenRoute) -> None:
        """Reserve a cache, or refuse."""
        context, setup, stage = self._context, self._context.setup, self._context.situation.stage
        if stage < 0 or opened.route[stage] != context.me or opened.version not in self._kept.versions:
            context.send(entry, RouteRefused(opened.number, Obstacle.NO_WEIGHTS))
            return
        nbytes, used = opened.capacity * setup.bytes_per_token[stage], sum(one.nbytes for one in self.routes.values())
        if neighbour := self._lost_neighbour(opened, stage):
            context.send(entry, RouteRefused(opened.number, Obstacle.NO_NEIGHBOUR, neighbour))
        elif nbytes > setup.cache_bytes:
            context.send(entry, RouteRefused(opened.number, Obstacle.TOO_LONG))
        elif used + nbytes > setup.cache_bytes or len(self.routes) >= setup.max_requests:
            context.send(entry, RouteRefused(opened.number, Obstacle.NO_ROOM))
        else:
            self._slots += 1
            self.routes[entry, opened.number] = HostedRoute(entry, opened, stage, self._slots, nbytes)
            context.send(entry, RouteOpened(opened.number))

    def _lost_neighbour(self, opened: OpenRoute, stage: int) -> str:
        """Only the replicas that the committed view has for the stages beside this one may send or get activations."""
        places = [(stage + step) % len(opened.route) for step in (-1, 1)]
        return next((opened.route[one] for one in places if not self._context.serves(opened.route[one], one)), "")

    def close(self, route: HostedRoute, ending: Ending) -> None:
        """Free a cache."""
        del self.routes[route.entry, route.opened.number]
        route.waiting.clear()
        if route.given:
            self._freed.append(route.slot)
        self._context.out.append(route.opened.ended(route.entry, route.stage, route.done, ending))

    def _give_up(self, route: HostedRoute, obstacle: Obstacle, neighbour: str = "") -> None:
        self.close(route, Ending.REROUTED)
        self._context.send(route.entry, RouteRefused(route.opened.number, obstacle, neighbour))

    # Tokens and activations

    def prompt(self, route: HostedRoute, ids: Array) -> None:
        """Stage 0: cut a prompt into pieces."""
        route.received = len(ids)
        route.waiting.extend((ids[first : first + PIECE],) for first in range(0, len(ids), PIECE))

    def piece(self, route: HostedRoute, piece: Piece, ids: Array, x: Array) -> None:
        """Later stages: take the activations of a piece."""
        if piece.first != route.received:  # one was lost with a link
            self._give_up(route, Obstacle.NO_NEIGHBOUR, route.opened.route[route.stage - 1])
            return
        route.received += piece.tokens
        route.waiting.append((ids, x))

    def chosen(self, route: HostedRoute, chosen: Chosen) -> None:
        """Stage 0: a piece has passed all stages. If it has given a token, that is the next piece."""
        while route.under_way and route.under_way[0][0] <= chosen.position:
            route.under_way.popleft()
        is_next = chosen.token >= 0 and chosen.position == route.received == route.done > 0
        if is_next and route.opened.finish(chosen.position, chosen.token) is None:
            route.received += 1
            route.waiting.append((token_array((chosen.token,)),))

    def work(self) -> None:
        """Give the shards the next batch, if they have none."""
        if self._running is not None:
            return
        context, routes = self._context, next_batch(self.routes.values())
        if not (routes or self._freed):
            return
        self._batches += 1
        new = [route for route in routes if not route.given]
        pieces = [route.waiting.popleft() for route in routes]
        for route, piece in zip(routes, pieces, strict=True):
            route.given, route.turn = route.given + len(piece[0]), self._batches
            if route.stage == 0:
                route.under_way.append((route.given, self._batches))
        batch = Batch(
            routes[0].opened.version if routes else -1,
            tuple(self._freed),
            tuple(NewSequence(one.slot, one.opened.prompt_tokens, one.opened.capacity, one.opened.rule) for one in new),
            tuple((route.slot, len(piece[0])) for route, piece in zip(routes, pieces, strict=True)),
            *(_joined(arrays) for arrays in zip(*pieces, strict=True)),
        )
        given = tuple((route, piece[0]) for route, piece in zip(routes, pieces, strict=True))
        self._freed, self._running = [], RunningBatch(self._batches, batch.version, given, context.now, context.ticks)
        context.out.append(ComputeBatch(self._batches, batch))

    def computed(self, event: BatchComputed) -> None:
        """Pass the results on, in one message for each receiver."""
        context, running = self._context, self._running
        if running is None or running.number != event.number:
            return
        self._running, seconds = None, context.now - running.began
        self._longest_s = max(self._longest_s, seconds)
        if running.pieces and all(len(ids) == 1 for _, ids in running.pieces):
            self._batch_s += (SMOOTHING if self._batch_s else 1.0) * (seconds - self._batch_s)
        for route, ids in running.pieces:
            route.done += len(ids)
        if running.pieces and running.pieces[0][0].stage == context.setup.stages - 1:
            self._send_tokens([route for route, _ in running.pieces], event.result.tolist())
        else:
            self._send_activations(running.pieces, event.result)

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

    def _send_tokens(self, routes: Sequence[HostedRoute], tokens: Sequence[int]) -> None:
        parts: defaultdict[str, list[Chosen]] = defaultdict(list)
        for route, token in zip(routes, tokens, strict=True):
            for peer in dict.fromkeys((route.opened.route[0], route.entry)) if self._is_open(route) else ():
                parts[peer].append(Chosen(route.entry, route.opened.number, route.done, token))
        for peer, chosen in parts.items():
            self._context.send(peer, Tokens(tuple(chosen)))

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
            self._freed, self._running = [], None
        self._update_versions()
        for entry, lease in self._leases.items():
            is_awaited = lease.request.versions or min(lease.told[0], self._weights[0]) < 0
            if lease.told != self._weights and is_awaited:
                self._tell_status(entry)

    def tick(self) -> None:
        """Free what silent entries have reserved, and give up shards that do not answer."""
        context, running = self._context, self._running
        self._leases = {entry: one for entry, one in self._leases.items() if context.ticks - one.at <= LEASE_TICKS}
        for route in [route for route in self.routes.values() if route.entry not in self._leases]:
            self.close(route, Ending.EXPIRED)
            context.send(route.entry, RouteRefused(route.opened.number, Obstacle.NO_WEIGHTS))
        self._update_versions()
        is_overdue = running is not None and context.ticks - running.began_tick == STALLED_TICKS
        if is_overdue and not context.setup.trains:  # the step protocol watches those that train
            context.out.append(RestartShards(f"the shards of {context.name(context.me)} did not finish a batch"))


def _joined(arrays: Sequence[Array]) -> Array:
    return arrays[0] if len(arrays) == 1 else np.concatenate(arrays)
