"""Brings a newcomer's shards to the present commit over a direct link: the state, and then each later average.

A replica that is behind asks another one, its *lender*, for whatever follows the commit that it holds. The answer is a
*loan*: the whole state or one averaged gradient, which the shards pull from the lender's memory. It asks again after
each loan, until it has caught up. `lender.py` is the other side.

    LoanRequest(-1) ─> Loan(state of commit 7) ─> LoadState ─> LoanRequest(7) ─> Loan(average 8) ─> BorrowAverage
        ─> ApplyUpdate ─> LoanRequest(8) ...

The *transport* is the encrypted links, over which the base class `StateFetcher` fetches in chunks. It is used if no
direct link forms, if loans keep failing, or if the run has had guests. `_busy`, `_asking` and `_asked` belong to that
class.
"""

from __future__ import annotations

from dataclasses import dataclass

from actors.run_events.parameters import FetchOutrun, StateFetched
from actors.steps.direct.lender import STATE_BYTES_PER_S
from actors.steps.direct.link_keeper import LinkKeeper, LinkState
from actors.steps.direct.messages import Loan, LoanRequest, ShareRequest
from actors.steps.recovery.chunk_fetch import ChunkFetch
from actors.steps.recovery.chunking import Chunking
from actors.steps.recovery.deadlines import await_load
from actors.steps.recovery.fetcher import REQUEST_HEARTBEATS, StateFetcher
from actors.steps.recovery.transfer_messages import TransferKind
from actors.steps.recovery.weight_transfer import WeightFetcher
from actors.steps.shared.arrays import is_checksum
from actors.steps.shared.effects import ApplyUpdate, BorrowAverage, LoadState
from actors.steps.shared.events import AverageBorrowed, StateLoaded, StateNotLoaded, TransferFailure
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import on_event, on_message
from actors.steps.shared.step_state import StepContext

MAX_FAILURES = 3
"""After this many loans in a row have failed, the transport brings the state."""
MAX_HELPERS = 7
"""The most replicas to pull from besides the lender. More would not be faster, since all share the borrower's
bandwidth. Each costs it buffers, and slows one more replica."""
WAIT_SHARE = 0.1
"""The share of a transfer's time to wait for links to more helpers. The wait is at least a heartbeat."""


@dataclass(frozen=True)
class _Pull:
    lender: str
    began: float


class StateBorrower(StateFetcher):
    """Takes the place of `StateFetcher` in a run with direct links, and falls back on it if no replica has one.

    It has one lender at a time, because each would keep what it lends. Other replicas are *helpers*: the shards
    pull parts of a state from them, too, but only until their next update.

    Args:
        links: knows which links work.
    """

    def __init__(self, context: StepContext, weights: WeightFetcher, links: LinkKeeper) -> None:
        super().__init__(context, weights)
        self._links = links
        self._lender = ""
        self._pull: _Pull | None = None
        """The loan that the shards are taking."""
        self._failures = 0
        self._took_state = False
        """Whether it has borrowed a state since it last took part in a commit."""
        self._waits_until: float | None = None
        """Until when it waits for a link that is forming."""
        self._helpers_due: float | None = None
        """Until when it waits for further links, once it has one."""

    # Asking

    def links_changed(self) -> None:
        """Drop an idle lender whose link no longer works, and ask again if there is no lender or a link was awaited."""
        if self._lender and self._pull is None and self._links.state(self._lender) is not LinkState.READY:
            self._lender = ""
            self._asking = False
        if self._waits_until is not None or not self._lender:
            self.seek()

    def _ask(self) -> None:
        """Ask a linked replica for a loan, wait for links that are forming, or else fetch over the transport."""
        context = self._context
        states = {peer: self._links.state(peer) for peer in self._able()}
        linked = [peer for peer, state in states.items() if state is LinkState.READY]
        holding = [peer for peer in linked if peer in context.decision.holders] or linked
        may_borrow = self._failures < MAX_FAILURES and context.paths.is_one_cluster
        is_forming = LinkState.FORMING in states.values()
        lacks_helpers = is_forming and len(linked) <= MAX_HELPERS
        if may_borrow and holding and lacks_helpers and (seconds := self._wait_for_helpers_s()) > 0:
            context.timeouts.after(context.now, ("catchup",), seconds, "")
        elif may_borrow and holding:
            # A lender that has not answered may lack the commit itself.
            if self._lender not in holding or self._asked:
                self._lender = context.some_of(holding, 1, self._asked)[0]
            self._asked += 1
            self._request()
        elif may_borrow and is_forming and self._may_wait():
            context.timeouts.after(context.now, ("catchup",), context.setup.heartbeat_s, "")
        else:
            self._lender = ""
            super()._ask()

    def _may_wait(self) -> bool:
        """Whether to keep waiting for a first link. The first call starts the wait."""
        context = self._context
        if self._waits_until is None:
            self._waits_until = context.now + context.setup.min_timeout_s
        return context.now < self._waits_until

    def _wait_for_helpers_s(self) -> float:
        """Return how much longer its first loan waits for the other links, which mostly form at the same time."""
        context = self._context
        if self._lender or self._failures:
            return 0.0
        if self._helpers_due is None:
            worth_s = WAIT_SHARE * 4 * self.state_length / STATE_BYTES_PER_S  # 4 bytes per fp32 value
            self._helpers_due = context.now + min(max(worth_s, context.setup.heartbeat_s), context.setup.min_timeout_s)
        return self._helpers_due - context.now

    def _request(self) -> None:
        """Ask the lender for the next loan. While the parameters are missing, retry with exponential backoff."""
        context = self._context
        context.send(self._lender, LoanRequest(context.held.commit))
        if not self._here():
            self._asking = True
            seconds = REQUEST_HEARTBEATS * context.setup.heartbeat_s * 2.0 ** min(self._asked, 4)
            context.timeouts.after(context.now, ("catchup",), seconds, "")

    def peer_lost(self, peer: str) -> None:
        """Ignore the loss while there is a lender. `links_changed` notices if the lender itself is lost."""
        if not self._lender:
            super().peer_lost(peer)

    # Taking a loan

    @on_message(Loan)
    def loan(self, peer: str, message: Loan) -> None:
        """Let the shards pull what is lent, if it leads on from what they hold."""
        context = self._context
        offer = message.offer
        held = context.held
        is_state = offer.part is TransferKind.STATE
        # Any newer state helps, but an average applies only to the commit right before it.
        leads_on = offer.commit > held.commit if is_state else 0 <= held.commit == offer.commit - 1
        is_needed = held.built and not self._here() and self._busy is None and leads_on
        if peer != self._lender or not is_needed or offer.timeline != context.timeline_of(offer.commit):
            context.ignore("a loan that is not needed")
            return
        context.timeouts.cancel(("catchup",))
        self._transfers.clear()
        fetch = ChunkFetch(offer, Chunking(0, 1), context.now)
        fetch.providers.append(peer)
        self._set_busy(fetch)
        self._pull = _Pull(peer, context.now)
        await_load(context)
        if not is_state:
            context.out.append(BorrowAverage(offer.commit, peer))
            return
        # A second whole state means that the run advances faster than this replica catches up. Warn once.
        if held.commit >= 0 and self._took_state and not self._outrun:
            self._outrun = True
            context.notify(FetchOutrun(context.me.name, offer.commit - held.commit, 4 * self.gradient_length))
        held.is_fresh = False
        held.commit = -1
        helpers = self._helpers()
        for helper in helpers:
            context.send(helper, ShareRequest(offer.commit))
        context.out.append(LoadState(offer.commit, peer, is_checksum(offer.proof), helpers))

    def _helpers(self) -> tuple[str, ...]:
        """Return some other replicas with a link. After a failure there are none, since one may have been its cause."""
        if self._failures:
            return ()
        linked = (peer for peer in self._able() if self._links.state(peer) is LinkState.READY)
        return tuple(self._context.some_of([peer for peer in linked if peer != self._lender], MAX_HELPERS, 0))

    @on_event(StateLoaded)
    def loaded(self, event: StateLoaded) -> None:
        """Report a borrowed state that the shards have loaded. A wrong checksum counts as a failed loan."""
        context = self._context
        if (pull := self._pull) is not None:
            lenders = tuple(sorted(map(context.name, (pull.lender, *event.helpers))))
            seconds = context.now - pull.began
            context.notify(StateFetched(context.me.name, event.commit, 4 * self.state_length, seconds, lenders))
            self._took_state = True
            if self._busy is not None and event.parameter_hash != self._busy.offer.proof:
                self._failures += 1
        super().loaded(event)

    @on_event(StateNotLoaded)
    def not_loaded(self, event: StateNotLoaded) -> None:
        """Give up the loan if its transfer has failed. Leave failures of the disk to `StateFetcher`."""
        if event.failure is None:
            super().not_loaded(event)
        else:
            self._give_up_loan(event.failure)

    @on_event(AverageBorrowed)
    def borrowed(self, event: AverageBorrowed) -> None:
        """Apply an average. The checksum of the parameters is compared before this replica takes part in a commit."""
        context = self._context
        if self._busy is None:
            return
        if event.failure is not None:
            self._give_up_loan(event.failure)
            return
        offer = self._busy.offer
        context.timeouts.done(context.now, ("load",))
        context.timeouts.start(context.now, ("apply",), "apply", f"the shards of {context.me.name} did not apply")
        context.out.append(ApplyUpdate(offer.commit - 1, event.average, offer.clip_factor, load_signs=offer.load_signs))

    def _give_up_loan(self, failure: TransferFailure) -> None:
        self._context.timeouts.cancel(("load",))
        self._failures += 1
        self._links.failed(failure)
        self._set_busy(None)
        self._restart()

    def _restart(self) -> None:
        self._pull = None
        super()._restart()

    def _next(self) -> None:
        """After a loan, ask for the next one. That also ends the loan at the lender."""
        if self._pull is None or self._busy is not None:
            super()._next()
            return
        self._pull = None
        self._failures = 0
        self._asked = 0
        self._request()

    def parameters_ready(self) -> None:
        """Reset the failures and waits. Keep the lender: the step may be committed before this replica takes part."""
        super().parameters_ready()
        self._failures = 0
        self._waits_until = None
        self._helpers_due = None

    def decided(self, change: DecisionChange) -> None:
        """Note that catching up is over once this replica has taken part in a commit. Its lender then drops it."""
        super().decided(change)
        if change.decision.record is not None and self._context.me.peer_id in change.decision.holders:
            self._took_state = False

    def shards_lost(self) -> None:
        """Drop the loan, too."""
        super().shards_lost()
        self._pull = None
        self._took_state = False
