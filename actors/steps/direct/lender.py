"""Lends the state, and the averages of later commits, to replicas that pull them over direct links.

A *borrower* is a replica that is catching up (`borrower.py`). A *loan* lets it pull the whole state, or one averaged
gradient, straight from this participant's shards.

The training does not wait for a borrower. If a lent tensor has to change before it has been pulled, the shards keep a
copy in host memory, and making that takes time. So a state is lent early in a step, and a loan ends as soon as its
borrower has asked for the next one.

    LoanRequest ─> Lend (to the shards: keep this) ─> Lent (the state can be pulled) ─> Loan (to the borrower)

`_tell_shards` derives from all borrowers what the shards have to keep: at most one state, and the averages after some
commit. An average that they have kept is lent without waiting for `Lent`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from actors.run_events.parameters import StateProvided
from actors.steps.direct.link_keeper import LinkKeeper
from actors.steps.direct.messages import Loan, LoanRequest, ShareRequest
from actors.steps.recovery.deadlines import load_allowance_s
from actors.steps.recovery.provider import IDLE_FLOORS, kept_averages, may_receive
from actors.steps.recovery.transfer_messages import StateOffer, TransferKind
from actors.steps.shared.effects import Lend
from actors.steps.shared.events import Lent
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.parameter_hashes import has_hash_for_joiner
from actors.steps.shared.part import Part, on_event, on_message, on_timer
from actors.steps.shared.step_state import StepContext

_NOTHING = Lend(None, None)
STATE_BYTES_PER_S = 250e6
"""A cautious guess at how fast a state is pulled. It only decides whether a loan waits for the next step."""
EARLY = 0.25
"""A loan never waits in this first part of a step."""
LATE = 1.5
"""Nor does it wait once a step has taken this many times as long as the one before, since the run may be paused."""


@dataclass
class _Borrower:
    commit: int
    """The commit that it holds, or whose state it is pulling; -1 while it waits for a state."""
    is_waiting: bool = True
    """Whether it has no loan."""
    pulls_state: bool = False


class StateLender(Part):
    """Answers each `LoanRequest` with one `Loan`, as soon as there is something that follows its commit.

    Args:
        context: shared state.
        links: knows who is in the cluster.
    """

    def __init__(self, context: StepContext, links: LinkKeeper) -> None:
        super().__init__(context)
        self._links = links
        self._borrowers: dict[str, _Borrower] = {}
        self._state: StateOffer | None = None
        self._is_state_offered = False
        """Whether the shards have confirmed that `_state` can be pulled."""
        self._readers = 0
        """The number of borrowers' ranks that were told to pull the state."""
        self._updated_at = -math.inf
        self._step_s = math.inf
        """The time between the last two updates."""
        self._averages: dict[int, StateOffer] = {}
        """Commit -> the average that leads to it."""
        self._shared: int | None = None
        """The commit of the newest state that it was asked to share with the borrower of another replica."""
        self._lent = _NOTHING
        """What the shards were last told to lend."""
        self._keeps_next = False
        """Whether the shards were told to lend averages before they got the update that is under way."""

    @on_message(LoanRequest)
    def requested(self, peer: str, message: LoanRequest) -> None:
        """Register a replica as a borrower, and serve it now or when there is a commit that it lacks."""
        context = self._context
        if self._links.is_in_cluster(peer) and may_receive(context, peer):
            self._borrowers[peer] = _Borrower(message.commit)
            idle_s = IDLE_FLOORS * context.setup.min_timeout_s + load_allowance_s(context)
            context.timeouts.after(context.now, ("loan", peer), idle_s, "")
            self._serve()

    @on_message(ShareRequest)
    def share_requested(self, peer: str, message: ShareRequest) -> None:
        """Let a replica pull parts of a state from here, although another replica is its lender."""
        if self._links.is_in_cluster(peer) and may_receive(self._context, peer):
            self._shared = message.commit
            self._tell_shards()

    def parameters_ready(self) -> None:
        """Record the update that has led to this commit, and serve the waiting borrowers."""
        self._note_update()
        self._serve()

    def parameters_missing(self) -> None:
        """Record the last update even though the run has gone on meanwhile."""
        self._note_update()

    def parameters_hashed(self) -> None:
        """Serve the borrowers that wait for a state, which can only be lent with its checksum."""
        self._serve()

    def _note_update(self) -> None:
        """Measure the step's duration, and record the applied average as lendable if the shards have kept it."""
        context = self._context
        update = context.held.applied
        if update is not None:
            self._step_s = context.now - self._updated_at
            self._updated_at = context.now
        is_kept = self._keeps_next and self._lent.averages_after is not None
        if update is not None and is_kept and not context.setup.codec_steps.prepares(update.commit - 1):
            timeline = context.timeline_of(update.commit)
            self._averages[update.commit] = StateOffer(
                TransferKind.AVERAGE,
                update.commit,
                timeline,
                (),
                "",
                update.clip_factor,
                update.replicas,
                load_signs=update.load_signs,
            )
        self._keeps_next = self._lent.averages_after is not None

    def _serve(self) -> None:
        """Lend each waiting borrower the next average if averages can bring it up to date, and otherwise the state."""
        context = self._context
        if self._state is not None and not any(map(self._needs_state, self._borrowers.values())):
            self._state = None
        for peer, borrower in self._borrowers.items():
            if not borrower.is_waiting or not context.ready or borrower.commit >= context.held.commit:
                continue
            if self._leads_here(borrower.commit):
                self._answer(peer, self._averages[borrower.commit + 1])
            elif self._has_state():
                assert self._state is not None
                borrower.commit = self._state.commit
                borrower.pulls_state = True
                self._readers += self._links.ranks_of(peer)
                context.notify(StateProvided(context.me.name, borrower.commit, (context.name(peer),)))
                self._answer(peer, self._state)
        self._tell_shards()

    def _needs_state(self, borrower: _Borrower) -> bool:
        return borrower.pulls_state or (borrower.is_waiting and not self._leads_here(borrower.commit))

    def _leads_here(self, commit: int) -> bool:
        """Whether all averages from `commit` up to the held commit are kept."""
        later = range(commit + 1, self._context.held.commit + 1)
        return commit >= 0 and all(later_commit in self._averages for later_commit in later)

    def _has_state(self) -> bool:
        """Whether a useful state is offered. If none is, begin to lend the present one."""
        context = self._context
        if context.held.applying is not None:
            return False
        if self._state is not None and self._state.commit == context.held.commit:
            return self._is_state_offered
        is_pulled = any(borrower.pulls_state for borrower in self._borrowers.values())
        if not is_pulled and has_hash_for_joiner(context) and not self._waits_for_next_step():
            commit = context.held.commit
            timeline = context.timeline_of(commit)
            self._state = StateOffer(TransferKind.STATE, commit, timeline, (), context.held.parameter_hash, 1.0, 1)
            self._is_state_offered = False
            self._readers = 0
        return False

    def _waits_for_next_step(self) -> bool:
        """Whether the next update would probably come in the middle of the transfer, and is worth waiting for."""
        context = self._context
        layouts = context.setup.gradient_layouts
        # The state is estimated as weights and two moments, with 4 bytes per value.
        transfer_s = 3 * 4 * layouts[context.me.stage].length / STATE_BYTES_PER_S if layouts else 0.0
        spent_s = context.now - self._updated_at
        too_late_from_s = max(EARLY * self._step_s, self._step_s - transfer_s)
        if not too_late_from_s < spent_s < LATE * self._step_s:
            return False
        context.timeouts.after(context.now, ("lend",), LATE * self._step_s - spent_s + context.setup.heartbeat_s, "")
        return True

    @on_timer("lend")
    def step_is_late(self, timer: str, text: str) -> None:
        """Serve the borrowers that were waiting for the next step, since it has not come in time."""
        self._serve()

    def _answer(self, peer: str, offer: StateOffer) -> None:
        self._borrowers[peer].is_waiting = False
        self._context.send(peer, self._context.decided)
        self._context.send(peer, Loan(offer))

    def _tell_shards(self) -> None:
        """Tell the shards to keep what any borrower may still ask for, but no more averages than `kept_averages`."""
        context = self._context
        wanted = _NOTHING
        if self._borrowers:
            state = None if self._state is None else self._state.commit
            needed = [borrower.commit for borrower in self._borrowers.values() if borrower.commit >= 0]
            layouts = context.setup.gradient_layouts
            max_averages = kept_averages(4 * layouts[context.me.stage].length if layouts else 1)
            oldest = min([*needed, context.held.commit if state is None else state])
            wanted = Lend(state, max(oldest, context.held.commit - max_averages), self._readers)
        if context.ready and context.held.applying is None and self._shared == context.held.commit:
            wanted = replace(wanted, shared=self._shared)
        after = wanted.averages_after
        self._averages = {
            commit: offer for commit, offer in self._averages.items() if after is not None and commit > after
        }
        # An update that is already under way is kept only if the shards were told so before it.
        self._keeps_next = after is not None and (self._keeps_next or context.held.applying is None)
        if wanted != self._lent:
            self._lent = wanted
            context.out.append(wanted)

    @on_event(Lent)
    def lent(self, event: Lent) -> None:
        """Serve the waiting borrowers, now that the shards have confirmed that the state can be pulled."""
        if self._state is not None and self._state.commit == event.state:
            self._is_state_offered = True
            self._serve()

    @on_timer("loan")
    def overdue(self, timer: str, peer: str, text: str) -> None:
        """Drop a borrower that has not asked for a long time."""
        self._drop([peer])

    def peer_lost(self, peer: str) -> None:
        """Drop a lost borrower. It asks again when it is back."""
        self._drop([peer])

    def decided(self, change: DecisionChange) -> None:
        """Drop the borrowers that hold the new commit. After a rollback drop all, since what is lent is useless."""
        if change.rolled_back:
            self._shared = None
            self._drop(list(self._borrowers))
        elif change.decision.record is not None:
            self._drop(list(change.decision.holders))

    def shards_lost(self) -> None:
        """Drop all borrowers, which then ask other replicas."""
        self._lent = _NOTHING
        self._shared = None
        self._drop(list(self._borrowers))

    def _drop(self, peers: list[str]) -> None:
        for peer in peers:
            self._borrowers.pop(peer, None)
            self._context.timeouts.cancel(("loan", peer))
        if not any(map(self._needs_state, self._borrowers.values())):
            self._state = None
        self._tell_shards()
