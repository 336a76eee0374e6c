"""Stopping a run with a checkpoint of its last commit.

    a user asks ─> Stopping (to all) ─> the leader commits nothing more: Halted
        ─> Stopping(save) (to all) ─> the checkpoint exists, fails or is late ─> Abort (to all)

An *asker* is a participant that has been told to stop, by a user or because of an error. It drives the sequence above.
The other members follow once there are more than `view.tolerated` askers, the bound on Byzantine faults, which is
usually 0. Guests have no say. Normally the step under way is given up. These situations differ:

- A round of local steps ends with the step under way, and is committed first.
- Without a quorum nothing can be committed, so the asker orders the checkpoint without waiting for `Halted`.
- In a club (`setup.host_may_stop`), the request of the *host*, a participant without a ticket, suffices, also while it
  waits for a vote. A member that has missed the end of the stop goes on when the host is back.
- If the store is on the nodes' disks (`checkpoint.is_on_nodes`), a lost node takes its part of the checkpoint along, so
  the checkpoint is ordered again.
"""

from __future__ import annotations

import math
from dataclasses import replace

from actors.run_events.checkpoints import CheckpointNotWritten
from actors.run_events.run_end import RunStopping
from actors.steps.consensus.messages import DecisionRequest
from actors.steps.member.leader import Leader
from actors.steps.recovery.checkpoint_messages import Halted, Stopping
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.recovery.deadlines import last_save_s
from actors.steps.shared.checkpoint_rules import has_store, is_guest, others_have_store
from actors.steps.shared.events import SaveAndStop
from actors.steps.shared.part import Part, on_event, on_message, on_timer
from actors.steps.shared.step_state import MAX_REASON, StepContext

MISSING_HEARTBEATS = 3
"""Heartbeats for which a stop waits for a stage that cannot be reached."""


class RunStop(Part):
    """Leads the stop that a user has asked this participant for, and follows that of others.

    Args:
        context: shared state; `context.peers.stopping` is written here.
        saver: writes the checkpoint.
        leader: halts, if this participant leads.
    """

    def __init__(self, context: StepContext, saver: CheckpointSaver, leader: Leader) -> None:
        super().__init__(context)
        self._saver = saver
        self._leader = leader
        self._reason = ""
        self._is_failure = False
        """Whether the run stops because of an error."""
        self._is_asked = False
        """Whether a user has asked this participant."""
        self._since = math.inf
        """When the stop began here."""
        self._askers: dict[str, float] = {}
        """Members that a user has asked -> when they last said so."""
        self._words: dict[str, tuple[Stopping, float]] = {}
        """Each asker's last `Stopping`, and when it came. Only the subclass in `large_mesh/member.py` reads it."""
        self._commit: int | None = None
        """The commit whose checkpoint this participant has ordered."""
        self._saved_in = -1
        """The slot in which it has ordered that checkpoint."""
        self._losses_told: dict[str, int] = {}
        """Leaders who have said that a stage is lost -> in which slot."""
        self._whole_at = 0.0
        """When all stages last had a reachable replica that can use the checkpoint store."""

    @on_event(SaveAndStop)
    def requested(self, event: SaveAndStop) -> None:
        """Begin to stop; end at once if there is nothing to save, or nowhere."""
        self._request(event.reason, failed=False)

    def fail_after_saving(self, reason: str) -> None:
        """End the run as failed, with a checkpoint of its last commit. A guest leaves that to the others."""
        if not is_guest(self._context, self._context.me.peer_id):
            self._request(reason[:MAX_REASON], failed=True)

    def _request(self, reason: str, *, failed: bool) -> None:
        context = self._context
        has_nowhere = not (has_store(context, context.me.peer_id) or others_have_store(context))
        if has_nowhere or (0 <= context.step <= context.setup.first_commit and not context.plan.losses):
            context.fail(reason, stopped=not failed)
        elif not self._is_asked:
            self._is_asked = True
            self._whole_at = context.now
            self._begin(reason, failed=failed)
            self._announce()

    def _begin(self, reason: str, *, failed: bool) -> None:
        context = self._context
        if self._since == math.inf:
            self._reason = reason
            self._is_failure = failed
            self._since = context.now
            limit_s = last_save_s(context.setup.min_timeout_s, context.setup.stage_bytes)
            context.times.round_ends_by = context.now + limit_s / 2
            context.notify(RunStopping("it has failed" if failed else reason))
        context.timeouts.after(context.now, ("stop",), context.setup.heartbeat_s, "")

    def _announce(self) -> None:
        slot = self._context.decision.slot
        self._spread(Stopping(slot, self._reason, save=self._saved_in == slot >= 0, failed=self._is_failure))

    def _spread(self, word: Stopping) -> None:
        """Send a `Stopping` to all reachable peers, also to those that wait for a vote."""
        context = self._context
        for peer in sorted(context.peers.reachable):
            context.send(peer, word)

    @on_message(Stopping)
    def stopping(self, peer: str, message: Stopping) -> None:
        """Follow another member's stop once enough members ask for it, and save the checkpoint if it says so."""
        context = self._context
        if is_guest(context, peer):
            context.ignore("a guest that wants to stop the run")
            return
        if context.view.member(peer) is None:
            if not context.setup.host_may_stop:
                context.ignore("a participant without a vote that wants to stop the run")
                return
            self._saver.peer_up(peer)  # checkpoints are announced only to members
        if not context.peers.stopping:  # forget earlier askers that too few have followed: they have ended alone
            since = context.now - context.setup.min_timeout_s
            gone = context.peers.gone
            self._askers = {asker: at for asker, at in self._askers.items() if at >= since and asker not in gone}
        self._askers[peer] = context.now
        self._words[peer] = (replace(message, reason=self._reason), context.now)
        if len(self._askers) <= context.view.tolerated and not context.setup.host_may_stop:
            return
        context.peers.stopping = frozenset(self._askers)
        if not context.timeouts.is_running(("stop",)):
            self._begin(message.reason, failed=message.failed)
        self._leader.consider_soon()
        if message.slot > context.decision.slot:
            context.send(peer, DecisionRequest(context.decision.slot))
        elif message.slot == context.decision.slot and message.save:
            self._saver.save_now()

    @on_message(Halted)
    def halted(self, peer: str, message: Halted) -> None:
        """Order the checkpoint once the leader commits nothing more. End without one if a stage is lost."""
        context = self._context
        if peer == context.leader.peer_id:
            context.times.halted_in = message.slot
        if not self._is_asked or message.slot != context.decision.slot or peer != context.leader.peer_id:
            return
        self._commit = context.step
        if message.lost_stages:
            self._losses_told[peer] = message.slot
        reporters = sum(slot == message.slot for slot in self._losses_told.values())
        # Believe that a stage is lost if this participant leads, or if more leaders say so than may lie.
        if message.lost_stages and (peer == context.me.peer_id or reporters > context.view.tolerated):
            self._end(f"no participant has these weights of stage {', '.join(map(str, message.lost_stages[:64]))}")
        else:
            self._order()

    def _order(self) -> None:
        """Tell all to save the present commit, once per slot, and end the run if that checkpoint is settled."""
        context = self._context
        if self._commit is None:
            self._commit = context.step
        if self._saved_in != context.decision.slot:
            self._saved_in = context.decision.slot
            self._announce()
        if context.setup.checkpoint.is_on_nodes and not context.has_quorum:
            self._order_in_place_of_leader()
        self.checkpoints_changed()

    def _order_in_place_of_leader(self) -> None:
        """Order the checkpoint without a quorum. Each order restarts it, so only the asker with the lowest id does."""
        context = self._context
        here = context.view.peers & context.peers.reachable
        if min(context.peers.stopping & here, default="") == context.me.peer_id:
            self._saver.order_if_interrupted(here)

    def checkpoints_changed(self) -> None:
        """End the run if its last checkpoint exists, or has failed and is not ordered again."""
        is_ordered_again = self._context.setup.checkpoint.is_on_nodes and self._saver.lacks_a_keeper
        if self._commit is not None and not is_ordered_again and self._saver.is_settled(self._commit):
            self._end()

    @on_timer("stop")
    def again(self, timer: str, text: str) -> None:
        """Repeat the request, and give up what takes too long."""
        context = self._context
        setup = self._context.setup
        context.timeouts.after(context.now, ("stop",), setup.heartbeat_s, "")
        # Both the time since the stop began and its limit are in units of the minimum timeout.
        timeouts = (context.now - self._since) / setup.min_timeout_s
        limit = self._saver.limit_s() / setup.min_timeout_s
        # A follower normally ends with an asker's `Abort`. As that may be lost, it also ends when all askers are gone,
        # or their time limit has passed.
        if not self._is_asked:
            if self._askers.keys() <= context.peers.gone.keys() or timeouts > limit + 1:
                context.fail(self._reason, stopped=not self._is_failure, tell=False)
            elif context.setup.host_may_stop and self._is_host_back():
                self._go_on()
            return
        # An asker ends without a checkpoint if a stage stays away, time is up, or the others do not follow.
        unreachable = self._unreachable_stages()
        if not unreachable:
            self._whole_at = context.now
        if context.now - self._whole_at >= MISSING_HEARTBEATS * setup.heartbeat_s:
            self._end(f"no replica of stage {', '.join(map(str, unreachable))} with a store can be reached")
        elif timeouts > limit:
            self._end(f"it was not complete within {limit * setup.min_timeout_s:.0f} s")
        elif timeouts > 1 and not (context.peers.stopping and (context.paxos.is_admitted or not setup.host_may_stop)):
            self._end("too few participants were asked to stop the run")
        else:
            self._announce()
            # Order the checkpoint without the leader's `Halted` if that is overdue, or if there is no quorum.
            ends_round = context.plan.losses and context.now < context.times.round_ends_by
            if (timeouts > 1 and not ends_round) or not context.has_quorum:
                self._order()

    def _is_host_back(self) -> bool:
        """Whether the host is here and no longer asks. It has then restarted, and this member has missed the end."""
        context = self._context
        since = context.now - context.setup.min_timeout_s
        return all(peer in context.peers.reachable and at < since for peer, at in self._askers.items())

    def _go_on(self) -> None:
        """Cancel the stop, and continue the run."""
        context = self._context
        self._since = context.times.round_ends_by = math.inf
        context.peers.stopping = frozenset()
        context.timeouts.cancel(("stop",))
        self._leader.consider_soon()

    def _unreachable_stages(self) -> list[int]:
        context = self._context
        here = [member for member in context.view.members if member.peer_id in context.peers.reachable]
        served = {member.stage for member in here if has_store(context, member.peer_id)}
        return [stage for stage in range(context.setup.stages) if context.step >= 0 and stage not in served]

    def _end(self, why_not_saved: str = "") -> None:
        context = self._context
        if why_not_saved and context.saved.newest_checkpoint[1] < context.step:
            context.notify(CheckpointNotWritten(context.step, why_not_saved))
        if not why_not_saved:
            self._tell_guests_of_checkpoint()
        context.fail(self._reason, stopped=not self._is_failure)

    def _tell_guests_of_checkpoint(self) -> None:
        """Announce the checkpoint to guests, since this member's `Abort` may overtake another member's announcement."""
        for peer in sorted(self._context.peers.reachable):
            if is_guest(self._context, peer):
                self._saver.peer_up(peer)
