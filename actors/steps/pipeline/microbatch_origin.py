"""The start of the pipeline: reads the tokens of microbatches, sends them to stage 0, and reports their results."""

from __future__ import annotations

from collections import deque
from itertools import islice

from actors.run_events.planning import MicrobatchOverdue
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.pipeline.messages import Forward, MicrobatchDone, MicrobatchLate, PipelineDone
from actors.steps.shared.effects import ReadTokens
from actors.steps.shared.events import TokensRead
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_event, on_message, on_timer
from actors.steps.shared.shard_jobs import Purpose, TokensOf
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.timers import Backoff

Key = tuple[Purpose, int]
"""A microbatch: whether it trains or validates, and its index."""


class MicrobatchOrigin(Part):
    """Sends the microbatches that the plan gives this participant into the pipeline, and reports when they are done.

    `PlanFollower` calls `follow_plan` for each plan of the leader. At most `max_in_flight` microbatches are under way,
    which bounds the activations that the stages keep. A result counts only if it has come by the microbatch's present
    route; a microbatch whose route has changed starts again from its tokens.

    It never changes a route itself. When a microbatch is late, it tells the leader and waits again, for longer. It
    remembers what is done until the step ends, so that it can tell a new leader.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._queue: deque[Key] = deque()
        """The planned microbatches that have not started yet."""
        self._flying: dict[Key, PlannedRoute] = {}
        """The microbatches in flight, each with the route on which it was started."""
        self._done: dict[Key, MicrobatchDone] = {}
        self._untold: dict[Key, MicrobatchDone] = {}
        """The finished microbatches that the leader has not been told of. In a large mesh, the leader hears of several
        at once, since each envelope costs it a signature."""
        self._backoff = Backoff()
        self._unsent: dict[TokensOf, Key] = {}
        """The microbatches in flight whose tokens are still being read."""
        self._asked: set[TokensOf] = set()
        """The tokens of queued microbatches that are already being read ahead."""

    def decided(self, change: DecisionChange) -> None:
        """Forget all microbatches if the decision ends the step's work."""
        if change.ends_work:
            for key in list(self._flying):
                self._landed(key)
            self._queue.clear()
            self._done.clear()
            self._untold.clear()
            self._asked.clear()
            self._backoff = Backoff()

    def follow_plan(self) -> None:
        """Continue microbatches whose route has not changed, and start the others; report again what is done."""
        context = self._context
        own_routes = {key: route for key, route in context.plan.routes.items() if route.origin == context.me.peer_id}
        for key in [key for key, route in self._flying.items() if own_routes.get(key) != route]:
            self._landed(key)
        self._queue.clear()
        self._untold.clear()
        for key, route in own_routes.items():
            if key in self._done and self._done[key].route == route:
                self._untold[key] = self._done[key]
            elif key not in self._flying:
                self._queue.append(key)
        self.tell_leader()
        self._fill()

    @on_timer("untold")
    def tell_leader(self, timer: str = "", text: str = "") -> None:
        """Report the microbatches that are done."""
        context = self._context
        context.timeouts.cancel(("untold",))
        for done in self._untold.values():
            context.send(context.leader.peer_id, done)
        self._untold.clear()

    @on_event(TokensRead)
    def read(self, event: TokensRead) -> None:
        """Announce the tokens to all parts, because replicas that check another's pass read tokens, too."""
        self._context.everyone.tokens_read(event.tokens)

    def tokens_read(self, tokens: TokensOf) -> None:
        """Send the microbatch that has been waiting for these tokens, if there is one."""
        if (key := self._unsent.pop(tokens, None)) is not None:
            self._send(key)

    def corpus_changed(self) -> None:
        """Requeue the microbatches whose tokens could not be read. If the store stays away, they get a new origin."""
        for key in list(self._unsent.values()):
            self._landed(key)
            self._queue.appendleft(key)
        self._fill()

    @on_message(PipelineDone)
    def pipeline_done(self, peer: str, message: PipelineDone) -> None:
        """Record a finished microbatch, report it to the leader now or in a batch, and start the next one."""
        context = self._context
        key = (message.purpose, message.index)
        if self._flying.get(key) != message.route:
            context.ignore("a late result")
            return
        context.timeouts.done(context.now, ("origin", *key), self._depth())
        self._landed(key)
        done = MicrobatchDone(
            message.step_id, message.index, message.purpose, message.loss, message.route, message.tally
        )
        self._done[key] = self._untold[key] = done
        delay_s = context.mesh.rules.report_delay * context.setup.heartbeat_s
        is_last = not self._flying and not self._queue
        if not delay_s or is_last:  # the last report is never held back
            self.tell_leader()
        elif not context.timeouts.is_running(("untold",)):
            context.timeouts.after(context.now, ("untold",), delay_s, "")
        self._fill()

    @on_timer("origin")
    def overdue(self, timer: str, purpose: Purpose, index: int, text: str) -> None:
        """Report a late microbatch to the leader, which may choose another route, and wait again for longer."""
        context = self._context
        route = self._flying[purpose, index]
        context.notify(MicrobatchOverdue(context.me.name, context.place(index, purpose)[1], text))
        # If the tokens are not even read yet, the origin itself is the slow one.
        slow = route.origin if (purpose, index) in self._unsent.values() else route.replicas[0]
        late = MicrobatchLate(context.step_id, index, purpose, route, slow)
        context.send(context.leader.peer_id, late)
        self._backoff.expired((purpose, index))
        self._await_result((purpose, index), route)

    def _landed(self, key: Key) -> None:
        """Take a microbatch out of flight, whether it is done or given up."""
        del self._flying[key]
        self._unsent = {tokens: other for tokens, other in self._unsent.items() if other != key}
        self._context.timeouts.cancel(("origin", *key))

    def _fill(self) -> None:
        """Start queued microbatches up to `max_in_flight`, and read the tokens of the next ones ahead."""
        context = self._context
        if not context.has_rows:
            return
        while context.held.data_ok and self._queue and len(self._flying) < context.setup.max_in_flight:
            key = self._queue.popleft()
            route = self._flying[key] = context.plan.routes[key]
            self._await_result(key, route)
            if context.reads_tokens:
                self._unsent[self._tokens(key)] = key
                context.out.append(ReadTokens(self._tokens(key)))
            else:
                self._send(key)
        if context.held.data_ok and context.reads_tokens:
            for tokens in map(self._tokens, islice(self._queue, context.setup.max_in_flight)):
                if tokens not in self._asked:
                    self._asked.add(tokens)
                    context.out.append(ReadTokens(tokens))

    def _tokens(self, key: Key) -> TokensOf:
        return TokensOf(*self._context.place(key[1], key[0]), key[0])

    def _send(self, key: Key) -> None:
        context = self._context
        route = self._flying[key]
        context.send(route.replicas[0], Forward(context.step_id, key[1], key[0], 0, route), self._tokens(key))

    def _await_result(self, key: Key, route: PlannedRoute) -> None:
        context = self._context
        purpose = key[0]
        step, index = context.place(key[1], purpose)
        text = (
            f"step {step}, {purpose} microbatch {index}: {context.me.name} sent it into the pipeline through "
            f"{context.named(route.replicas[0])} and it did not come back"
        )
        times = self._backoff.factor(key)
        context.timeouts.start(context.now, ("origin", *key), "origin", text, self._depth(), route.replicas[0], times)

    def _depth(self) -> int:
        """Return the number of waits nested inside the origin's, which scales its timeout.

        The origin waits longer than stage 0, and stage 0 longer than stage 1. So the neighbour of a fault reports it
        first.
        """
        return self._context.setup.stages + 1
