"""The serving protocol at one participant: `handle(now, event) -> effects`.

Each participant has two parts: `Entry` for the requests of its gateways, and `Replica` for the routes that pass it.
"""

from __future__ import annotations

from collections.abc import Callable

from actors.inference.serving import sender_rules as rules
from actors.inference.serving.context import ServingContext, ServingSetup
from actors.inference.serving.entry import Entry
from actors.inference.serving.events import (
    BatchComputed,
    Cancelled,
    Effect,
    Event,
    Requested,
    Situation,
    StateRequested,
)
from actors.inference.serving.messages import (
    Activations,
    CloseRoute,
    OpenRoute,
    Prompt,
    ReplicaStatus,
    RouteOpened,
    RouteRefused,
    StatusRequest,
    Tokens,
)
from actors.inference.serving.replica import Replica
from actors.run_events.participant import ClaimRefused
from actors.steps.shared import events
from actors.steps.shared.effects import Notify
from actors.steps.shared.shard_jobs import Tensors

CLOSED = "about a route that is closed"


class ServingProtocol:
    """One participant's side of generation through the stages, as a state machine without sockets, clocks or torch.

    `ServingDriver` drives it. The caller has to carry out the effects of `handle` in their order, answer `ComputeBatch`
    with `BatchComputed`, send a `Tick` every `setup.tick_s`, and send a `Situation` whenever the view or the held
    weights change. It stores no vote: after a restart, entries open their routes again.

    Messages of non-members, of closed routes, or against `sender_rules.py` are counted and ignored. `handle` raises
    TypeError for a message of another protocol, which is the caller's bug.

    Args:
        setup: what the protocol needs of the run config.
        me: peer id of this participant.
        round_trip: returns the measured seconds to a peer and back.
        first_number: the number of the first route that it opens, above those of its earlier processes.
        device: an id that participants on the same CPU or GPU share; empty if it shares none.
    """

    def __init__(
        self, setup: ServingSetup, me: str, round_trip: Callable[[str], float], first_number: int = 0, device: str = ""
    ) -> None:
        self.context = ServingContext(setup, me, device or me, round_trip, reachable={me})
        self.entry = Entry(self.context, first_number)
        self.replica = Replica(self.context)
        self._reported: set[tuple[str, type]] = set()
        """Peers that were reported because of a message of this class."""

    def handle(self, now: float, event: Event) -> list[Effect]:
        """Handle an event; return the effects in the order in which they must be carried out."""
        context = self.context
        context.now = now
        self._dispatch(event)
        while True:
            while context.inbox:  # its messages to itself
                self._receive(context.me, *context.inbox.popleft())
            self.replica.work()
            if not context.inbox:
                break
        effects = context.out
        context.out = []
        return effects

    def _dispatch(self, event: Event) -> None:
        context = self.context
        match event:
            case events.Received():
                self._receive(event.peer, event.message, event.tensors)
            case BatchComputed():
                self.replica.computed(event)
            case Requested():
                self.entry.requested(event)
            case Cancelled(key):
                self.entry.cancelled(key)
            case StateRequested(key):
                self.entry.state_requested(key)
            case events.Tick():
                context.ticks += 1
                self.entry.tick()
                self.replica.tick()
            case Situation():
                context.situation = event
                self._mesh_changed()
            case events.PeerUp(peer) if peer not in context.reachable:
                context.reachable.add(peer)
                self._mesh_changed()
            case events.PeerLost(peer) if peer in context.reachable and peer != context.me:
                context.reachable.discard(peer)
                self._mesh_changed()

    def _mesh_changed(self) -> None:
        self.replica.mesh_changed()
        self.entry.mesh_changed()

    def _receive(self, peer: str, message: object, tensors: Tensors) -> None:
        context = self.context
        if context.situation.view.member(peer) is None:
            context.ignored["from a participant that is no member"] += 1
        elif wrong := self._handle(peer, message, tensors):
            context.ignored["a message that its sender may not send"] += 1
            if (peer, type(message)) not in self._reported:
                self._reported.add((peer, type(message)))
                context.out.append(Notify(ClaimRefused(context.name(peer), type(message).__name__, wrong)))

    def _handle(self, peer: str, message: object, tensors: Tensors) -> str:
        """Handle a member's message; return what is wrong with it, if anything is."""
        match message:
            case Activations():
                return self._activations(peer, message, tensors)
            case Tokens():
                return self._tokens(peer, message)
            case StatusRequest():
                if not (wrong := rules.wrong_request(message)):
                    self.replica.status_requested(peer, message)
                return wrong
            case ReplicaStatus():
                if not (wrong := rules.wrong_status(message)):
                    self.entry.status(peer, message)
                return wrong
            case OpenRoute():
                wrong = rules.wrong_route(message, self.context.setup)
                if not wrong and (peer, message.number) in self.replica.routes:
                    wrong = "this route is open already"
                if not wrong:
                    self.replica.open(peer, message)
                return wrong
            case RouteOpened() | RouteRefused():
                return self._from_hop(peer, message)
            case Prompt() | CloseRoute():
                return self._from_entry(peer, message, tensors)
        raise TypeError(f"{type(message).__name__} is no message of the serving protocol")

    def _from_hop(self, peer: str, message: RouteOpened | RouteRefused) -> str:
        if (opened := self.entry.route_of(message.number)) is None:
            self.context.ignored[CLOSED] += 1
        elif peer not in opened.route:
            return "the route does not pass there"
        elif isinstance(message, RouteOpened):
            self.entry.opened(peer, message.number, message.cached)
        else:
            self.entry.refused(peer, message)
        return ""

    def _from_entry(self, peer: str, message: Prompt | CloseRoute, tensors: Tensors) -> str:
        if (route := self.replica.routes.get((peer, message.number))) is None:
            self.context.ignored[CLOSED] += 1
        elif isinstance(message, CloseRoute):
            self.replica.close(route, message.ending, parks=message.parks, tokens=message.tokens)
        elif wrong := rules.wrong_prompt(route, len(tensors[0]), message.first):
            return wrong
        else:
            self.replica.prompt(route, tensors[0], message.first)
        return ""

    def _activations(self, peer: str, message: Activations, tensors: Tensors) -> str:
        ids_R, x_RW = tensors  # R rows of all pieces, W the width of an encoded activation
        row = 0
        for piece in message.pieces:
            rows = slice(row, row + piece.tokens)
            row = row + piece.tokens
            if (route := self.replica.routes.get((piece.entry, piece.number))) is None:
                self.context.ignored[CLOSED] += 1
            elif wrong := rules.wrong_piece(route, peer, piece):
                return wrong
            else:
                self.replica.piece(route, piece, ids_R[rows], x_RW[rows])
        return ""

    def _tokens(self, peer: str, message: Tokens) -> str:
        """This participant may be a route's first hop, or its entry, or both."""
        context = self.context
        for chosen in message.chosen:
            as_hop = self.replica.routes.get((chosen.entry, chosen.number))
            as_entry = self.entry.route_of(chosen.number) if chosen.entry == context.me else None
            if (opened := as_hop.opened if as_hop is not None else as_entry) is None:
                context.ignored[CLOSED] += 1
                continue
            if wrong := rules.wrong_token(opened, peer, chosen, context.setup):
                return wrong
            if as_hop is not None and as_hop.stage == 0:
                self.replica.chosen(as_hop, chosen)
            if as_entry is not None:
                self.entry.chosen(chosen)
        return ""
