"""Averages a stage's gradients over direct links if all its replicas can, and otherwise over the transport.

The leader's *order* (`StartAveraging`) names the replicas. They choose the path among themselves for each order, and
the leader need not know it:

1. Each replica lets its shards measure the gradient, which stays on the devices.
2. It *votes*: it tells the others with `PartReady` whether it can pull from all of them.
3. If all can, the shards add up the gradients. If one cannot, all *export* theirs to host memory, and
   `ReplicaRound` goes on as usual.

A replica reports its average only when it has pulled all sums, and the leader needs that report of each replica. So an
aborted transfer commits nothing. The own gradient is only read, and serves the next attempt.

The *transport* is the encrypted links between participants. These votes have nothing to do with those of Paxos.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.direct.handles import DirectPaths
from actors.steps.direct.link_keeper import NOTICE_HEARTBEATS, LinkKeeper, LinkState
from actors.steps.direct.messages import PartReady
from actors.steps.recovery.provider import StateProvider
from actors.steps.rounds.kind import RoundKinds
from actors.steps.rounds.part_rules import CompletedAverage
from actors.steps.rounds.replica_round import ReplicaRound
from actors.steps.shared.arrays import KeptGradient, average_digest
from actors.steps.shared.effects import AbortAverage, AverageGradient, ExportGradient
from actors.steps.shared.events import GradientAveraged, GradientExported
from actors.steps.shared.part import on_event, on_message, on_timer
from actors.steps.shared.step_state import StepContext

SLOWEST_BYTES_PER_S = 25e6
"""Sets an average's deadline from the memory that its stage needs. The shards notice a silent peer much earlier."""
TICK_TIMEOUTS = 0.5
"""In minimum timeouts: how long to wait for a link that is forming, and how often a long average reports progress."""


@dataclass
class _Attempt:
    """An order that may take the direct links."""

    order: StartAveraging
    others: tuple[str, ...]
    squares: float | None = None
    """The sum of squares of the own gradient, once the shards have measured it."""
    has_voted: bool = False
    is_running: bool = False
    """Whether the shards are adding up."""
    ends_by: float = 0.0
    broken: str = ""
    """The replica whose link has broken."""


class DirectRound(ReplicaRound):
    """Takes the place of `ReplicaRound` in a run with direct links.

    Args:
        provider: serves the replicas that catch up over the transport.
        links: knows which links work.
        paths: counts the bytes.
    """

    def __init__(
        self,
        context: StepContext,
        provider: StateProvider,
        kinds: RoundKinds,
        links: LinkKeeper,
        paths: DirectPaths,
    ) -> None:
        super().__init__(context, provider.forget_last, kinds)
        self._provider = provider
        self._links = links
        self._paths = paths
        self._direct: _Attempt | None = None
        self._votes: dict[str, PartReady] = {}
        """The newest vote of each replica. It may come before the leader's order."""
        self.on_complete: Callable[[], None] = lambda: None
        self.on_progress: Callable[[], None] = lambda: None

    def slot_begun(self) -> None:
        """Forget the votes of earlier steps, too."""
        super().slot_begun()
        self._votes = {peer: vote for peer, vote in self._votes.items() if vote.step_id >= self._context.step_id}

    def stop(self) -> None:
        """Abort the transfers, too."""
        self._end_direct()
        super().stop()

    def _end_direct(self) -> None:
        if self._direct is not None and self._direct.is_running:
            self._context.out.append(AbortAverage(self._exports))
        self._direct = None
        self._context.timeouts.cancel(("direct",))

    # Choosing between direct links and the transport

    def _export(self, order: StartAveraging) -> None:
        """Let the shards measure the gradient for a direct average, or fall back on the transport at once.

        The transport is needed if the round is signed, which takes a hash of each chunk, or if the step calibrates or
        scores. It is also needed if another replica may fetch the average without a link, and so from host memory.
        """
        context = self._context
        group = order.groups[context.me.stage]
        others = tuple(peer for peer in group if peer != context.me.peer_id)
        is_plain = not order.signed and not context.setup.codec_steps.prepares(order.step)
        if not is_plain or self._provider.is_asked() or self._has_unusable_link((*others, *self._outsiders(group))):
            self._use_transport(order, others)
            return
        context.out.append(ExportGradient(context.step, self._exports, alone=not others, stays=bool(others)))
        if others:
            self._direct = _Attempt(order, others)

    def _has_unusable_link(self, peers: tuple[str, ...]) -> bool:
        return any(self._links.state(peer) is LinkState.UNUSABLE for peer in peers)

    def _use_transport(self, order: StartAveraging, others: tuple[str, ...]) -> None:
        """Give up the direct attempt, vote against it unless the vote is already cast, and export the gradient."""
        has_voted = self._direct is not None and self._direct.has_voted
        self._end_direct()
        if not has_voted:
            self._vote(order, others, is_linked=False)
        self._await_export()
        super()._export(order)

    def _vote(self, order: StartAveraging, others: tuple[str, ...], *, is_linked: bool, squares: float = 0.0) -> None:
        context = self._context
        part = self._rules.declare(order, squares) if is_linked else None
        vote = PartReady(context.step_id, order.slot, order.ballot, order.number, is_linked, part)
        for peer in filter(self._links.is_in_cluster, others):
            context.send(peer, vote)

    def take_export(self, event: GradientExported) -> None:
        """Go on with the gradient that the shards have measured or exported. Without room, use the transport."""
        context = self._context
        if (attempt := self._direct) is None:
            super().take_export(event)
            return
        context.timeouts.done(context.now, ("export",))
        if not event.has_room:
            self._use_transport(attempt.order, attempt.others)
            return
        assert isinstance(event.values, KeptGradient)
        attempt.squares = event.values.sum_of_squares
        stage_s = context.setup.needs(context.me.stage) / SLOWEST_BYTES_PER_S
        attempt.ends_by = context.now + context.timeouts.timeout("export") + stage_s
        self._tick_after(TICK_TIMEOUTS * context.setup.min_timeout_s)
        self._advance_direct()

    @on_message(PartReady)
    def voted(self, peer: str, message: PartReady) -> None:
        """Record whether another replica can use direct links, unless a newer vote of it is known."""
        known = self._votes.get(peer)
        if known is None or _order_of(known) <= _order_of(message):
            self._votes[peer] = message
            self._rules.heard_part(peer, message.part)
            self._advance_direct()

    def links_changed(self) -> None:
        """Continue the attempt, since a link that it waits for may have formed or failed."""
        self._advance_direct()

    def _advance_direct(self) -> None:
        """Vote once all links are ready, and start adding up once all have voted yes. Any no means the transport."""
        attempt = self._direct
        if attempt is None or attempt.squares is None or attempt.is_running:
            return
        order = attempt.order
        votes = self._votes_for(attempt)
        cannot_vote = not attempt.has_voted and self._has_unusable_link(attempt.others)
        if cannot_vote or not all(vote.is_linked for vote in votes.values()):
            self._use_transport(order, attempt.others)
            return
        if not attempt.has_voted and all(self._links.state(peer) is LinkState.READY for peer in attempt.others):
            attempt.has_voted = True
            self._vote(order, attempt.others, is_linked=True, squares=attempt.squares)
        if not attempt.has_voted or len(votes) < len(attempt.others):
            return
        if not self._refuses(self._rules.refusal_of_parts({peer: vote.part for peer, vote in votes.items()})):
            attempt.is_running = True
            name = (self._context.step_id, *self._number)
            replicas = order.groups[self._context.me.stage]
            self._context.out.append(AverageGradient(order.step, self._exports, name, replicas))

    def _votes_for(self, attempt: _Attempt) -> dict[str, PartReady]:
        votes = ((peer, self._votes.get(peer)) for peer in attempt.others)
        return {peer: vote for peer, vote in votes if vote is not None and _order_of(vote) == self._number}

    # Adding up

    @on_event(GradientAveraged)
    def averaged(self, event: GradientAveraged) -> None:
        """Keep a complete average. After a failure, wait a moment for an order without the replica that has died."""
        context = self._context
        if event.failure is not None:
            self._links.failed(event.failure)
        if (attempt := self._direct) is None or event.number != self._exports:
            return
        if event.failure is not None:
            attempt.broken = event.failure.peer
            attempt.ends_by = context.now
            self._tick_after(NOTICE_HEARTBEATS * context.setup.heartbeat_s)
            return
        attempt.is_running = False
        self._end_direct()
        self._paths.count_average(event.nbytes)
        digest = average_digest([event.checksum.to_bytes(8)])
        if self._refuses(self._rules.refusal_of_average(digest, event.sum_of_squares)):
            return
        average = KeptGradient(event.number, event.sum_of_squares)
        replicas = 1 + len(attempt.others)
        self._remember(CompletedAverage(attempt.order.step, digest, event.sum_of_squares, average, (), replicas))
        self._kept = True
        self.on_complete()

    def _tick_after(self, seconds: float) -> None:
        self._context.timeouts.after(self._context.now, ("direct",), seconds, "")

    @on_timer("direct")
    def tick(self, timer: str, text: str) -> None:
        """Stop waiting for a link, report a stall, or let the leader go on waiting for a long average."""
        context = self._context
        attempt = self._direct
        assert attempt is not None
        if not attempt.has_voted:
            self._use_transport(attempt.order, attempt.others)
        elif context.now >= attempt.ends_by:
            silent = tuple(peer for peer in attempt.others if peer not in self._votes_for(attempt))
            self._refuses((attempt.broken,) if attempt.broken else silent)
        else:
            self._tick_after(TICK_TIMEOUTS * context.setup.min_timeout_s)
            if attempt.is_running:
                self.on_progress()


def _order_of(vote: PartReady) -> tuple[int, int, int]:
    return vote.slot, vote.ballot, vote.number
