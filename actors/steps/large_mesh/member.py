"""How a member reports and stops the run when it cannot talk to every other member."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable

from actors.steps.consensus.planned_route import Attempt
from actors.steps.large_mesh.size import is_large
from actors.steps.member.leader import Leader
from actors.steps.member.run_stop import RunStop
from actors.steps.member.self_report import SelfReport
from actors.steps.recovery.checkpoint_messages import Stopping, StoreAccess
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared.checkpoint_rules import has_store, is_guest, writers
from actors.steps.shared.part import on_timer
from actors.steps.shared.step_state import StepContext

STORE_TIMEOUTS = 3
"""Minimum timeouts between two `StoreAccess` to all, if the view has changed; else ten times as many."""
REVIEW_HEARTBEATS = 0.25
SPEAKERS_GROWTH = 16


class SparseReport(SelfReport):
    """Reports changes of links in batches, and says whether it has a store where nobody has greeted it."""

    def __init__(self, context: StepContext, worker: StageWorker, averaged: Callable[[], Attempt | None]) -> None:
        super().__init__(context, worker, averaged)
        self._told_of_store: set[str] = set()
        self._store_told = (-math.inf, -1)
        """When and in which view all were last told whether this member has a store."""

    def unreachable(self) -> tuple[str, ...]:
        """Leave out those that are gone, since gossip tells the leader of them."""
        missed = super().unreachable()
        if not is_large(self._context):
            return missed
        return tuple(peer for peer in missed if peer not in self._context.peers.gone)

    def peer_up(self, peer: str) -> None:
        context = self._context
        if not is_large(context):
            super().peer_up(peer)
        elif context.timeouts.is_running(("join",)):
            return  # links form on demand, so only the timer asks for a vote
        elif context.paxos.is_admitted:
            self._review_soon(peer)
        else:
            super().peer_up(peer)

    def peer_lost(self, peer: str) -> None:
        self._told_of_store.discard(peer)
        if is_large(self._context):
            self._review_soon(peer)
        else:
            super().peer_lost(peer)

    def _review_soon(self, peer: str) -> None:
        """Many peers may come or go at once: one report tells of all, and none is needed for a death."""
        context = self._context
        peers = self._context.peers
        is_missed = peer in context.view.peers and peer not in peers.reachable and peer not in peers.gone
        if (
            is_missed != (peer in self._missed)
            and peer not in peers.gone
            and not context.timeouts.is_running(("missed",))
        ):
            context.timeouts.after(context.now, ("missed",), REVIEW_HEARTBEATS * context.setup.heartbeat_s, "")

    @on_timer("missed")
    def review(self, timer: str, text: str) -> None:
        """Tell the leader if other members cannot be reached than it was told."""
        if self._context.paxos.is_admitted and self._missed != frozenset(self.unreachable()):
            self.send()

    def slot_begun(self) -> None:
        if self._context.paxos.is_admitted:
            self._tell_of_store()
        super().slot_begun()

    def request_admission(self) -> None:
        super().request_admission()
        if (word := self._store_access()) is not None and self._request() is not None:
            self._context.send_voters(word)

    def _store_access(self) -> StoreAccess | None:
        """Return what others have to be told in a large mesh; None if `has_store` guesses it, or nobody has a store."""
        context = self._context
        is_sealed = self._context.setup.checkpoint.is_sealed
        own = has_store(context, context.me.peer_id)
        if not context.trust.may_use_store(context.me.peer_id):
            return None
        if not (is_large(context) and (own or is_sealed or context.saved.newest_checkpoint[1] >= 0)):
            return None
        is_guessed = context.paxos.is_admitted and own == (is_sealed or not is_guest(context, context.me.peer_id))
        return None if is_guessed else StoreAccess(own)

    def _tell_of_store(self) -> None:
        """Tell the leader, and all if they count on this member to write. Again later, as they join and restart."""
        context = self._context
        if (word := self._store_access()) is None:
            return
        told_at, told_in = self._store_told
        me = context.me.peer_id
        timeouts = STORE_TIMEOUTS if told_in != context.view.number else 10 * STORE_TIMEOUTS
        if context.now >= told_at + timeouts * context.setup.min_timeout_s and (
            context.setup.checkpoint.is_sealed
            or me in writers(context, (one.peer_id for one in context.view.replicas(context.me.stage)))
        ):
            self._store_told = (context.now, context.view.number)
            context.send_members(word)
        elif context.leader.peer_id not in self._told_of_store:
            self._told_of_store.add(context.leader.peer_id)
            context.send(context.leader.peer_id, word)


class SparseStop(RunStop):
    """Keeps the messages of a stop from growing with the square of the members."""

    def __init__(self, context: StepContext, saver: CheckpointSaver, leader: Leader) -> None:
        super().__init__(context, saver, leader)
        self._unheard = 0
        """Announcements in a row that too few others have made, too."""

    def _spread(self, word: Stopping) -> None:
        """All members may be asked. So ever more of them tell all, until enough have; the rest tell the leader."""
        context = self._context
        if not is_large(context):
            super()._spread(word)
            return
        me = self._context.me.peer_id
        since = context.now - 2 * context.setup.heartbeat_s
        others = [peer for peer, (said, at) in self._words.items() if said == word and at >= since and peer != me]
        self._unheard = 0 if len(others) > context.view.tolerated else self._unheard + 1
        one_in = len(context.view.members) // SPEAKERS_GROWTH ** min(self._unheard, 8)
        if self._unheard and (context.view.has_vote(me) or zlib.crc32(me.encode()) % max(1, one_in) == 0):
            context.send_members(word)
        else:
            for peer in sorted({me, context.leader.peer_id}):
                context.send(peer, word)

    def _tell_guests_of_checkpoint(self) -> None:
        if not is_large(self._context):  # it would take a link from each member to each guest
            super()._tell_guests_of_checkpoint()
