"""Decides which commits get a checkpoint, in the same way at all writers.

A decision may postpone a checkpoint for its cost; see `save_costs.py`. A checkpoint that is due while an earlier one is
still being written is skipped:

    a writer is busy ─> StillSaving (to the leader, before its ReadyToCommit) ─> StillSaving (to all, before the vote)

All writers must skip the same checkpoints, so they follow the leader and not what they see themselves. Only work in
progress is reported. So a checkpoint that nobody can complete any more holds up no later one, and needs no deadline.
A member that misses the message begins a checkpoint in vain, which costs nothing else.

A checkpoint that has lost a writer is made up for at the next commit, in the same way: `SaveOwed`.
"""

from __future__ import annotations

from actors.run_events.checkpoints import SaveSkipped, SavesSpaced
from actors.steps.consensus.decision import Decision
from actors.steps.recovery.checkpoint_messages import SaveOwed, StillSaving
from actors.steps.shared.best_step_rules import may_become_best
from actors.steps.shared.round_lengths import is_due
from actors.steps.shared.save_costs import FIRST_SAVE_S, follows_cost
from actors.steps.shared.step_state import StepContext
from sharding.plan.steering import CHECKPOINT_INTERVAL, SNAPSHOT_INTERVAL


class CheckpointSchedule:
    """Tells `CheckpointSaver` whether a commit gets a checkpoint."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._word: StillSaving | None = None
        """The newest report of a busy writer that the leader has passed on."""
        self._owed: SaveOwed | None = None
        """The newest request for an extra checkpoint that the leader has passed on."""
        self._skipped: SaveSkipped | None = None
        """The checkpoint of the newest commit, if it is skipped unless its validation loss is the best."""
        self._owes_one = False
        """Whether a skipped checkpoint is made up for: an evaluation needs it, or a resume would undo a change."""

    def report(self, saving: int | None, length: int, *, is_owed: bool) -> None:
        """Tell the leader what bears on a checkpoint after `length` steps.

        Args:
            saving: the commit of a checkpoint on which this participant still works.
            length: of the round under way.
            is_owed: whether the last checkpoint has lost a writer, and does not exist.
        """
        context = self._context
        commit = context.step + length
        if context.step >= context.last_step:
            return
        if saving is None and is_owed:
            context.send(context.leader.peer_id, SaveOwed(context.timeline, commit))
        elif saving is not None and (is_owed or self._is_due(commit, length)):
            context.send(context.leader.peer_id, StillSaving(context.timeline, commit, saving))

    def receive_owed(self, peer: str, message: SaveOwed) -> None:
        """Keep a `SaveOwed` from the leader. As the leader, keep a new one from a member and pass it on to all."""
        context = self._context
        leader = context.leader.peer_id
        if context.me.peer_id != leader:
            if peer == leader:
                self._owed = message
        elif message != self._owed and message.timeline == context.timeline and message.commit > context.step:
            self._owed = message
            context.send_members(message)

    def receive(self, peer: str, message: StillSaving) -> None:
        """Keep a `StillSaving` from the leader. As the leader, pass the first report of a step on to all."""
        context = self._context
        leader = context.leader.peer_id
        if context.me.peer_id != leader:
            if peer == leader:
                self._word = message
            return
        is_current = message.timeline == context.timeline and message.saving <= context.step < message.commit
        is_known = self._word is not None and self._is_about(self._word, message.commit)
        if is_current and not is_known and message.saving > context.saved.newest_checkpoint[1]:
            self._word = message
            context.send_members(message)

    def begins(self, decision: Decision) -> bool:
        """Return whether the commit of a new decision gets a checkpoint now. If that is skipped, the user is told."""
        context = self._context
        commit = decision.step
        record = decision.record
        if self._skipped is not None and self._skipped.commit != context.saved.assigned[1]:
            context.notify(self._skipped)
        self._skipped = None
        if record is None:
            return False
        length = len(record.local_steps.losses) if record.local_steps is not None else 1
        self._measure(length, has_validated=record.validation_loss is not None)
        if not context.setup.checkpoint_interval or commit <= context.setup.first_commit:
            return False
        # A checkpoint that is not due begins only if it is owed. One that is due begins unless a writer is still busy
        # with an earlier one; the run's last checkpoint begins even then.
        saving = self.earlier_save()
        if not self._is_due(commit, length, is_postponed=decision.postpones_checkpoint):
            return saving is None and self._owed == SaveOwed(context.timeline, commit)
        if saving is None or commit == context.last_step:
            self._owes_one = False
            return True
        # The checkpoint is skipped. If its loss turns out to be the best, the leader still asks for it, so the user is
        # told only at the next commit.
        if may_become_best(context, commit):
            self._skipped = SaveSkipped(commit, saving)
        elif not self._owes_one or is_due(context.setup.checkpoint_interval, commit - length + 1, length):
            context.notify(SaveSkipped(commit, saving))
        self._owes_one |= self._follows_change(commit, length) or self._is_evaluated(commit, length)
        return False

    def _measure(self, length: int, *, has_validated: bool) -> None:
        """Count a committed round towards the costs of saves. The leader tells the user when they make saves rare."""
        context = self._context
        costs = context.saved.costs
        kinds = {SNAPSHOT_INTERVAL: costs.snapshots, CHECKPOINT_INTERVAL: costs.checkpoints}
        previous_cost_s = {key: cost.seconds or 0.0 for key, cost in kinds.items()}
        costs.committed(context.now, max(1, length), has_validated=has_validated)
        for key, cost in kinds.items():
            gap_s = cost.gap_s(context.setup)
            is_news = cost.seconds is not None and cost.seconds > 2 * previous_cost_s[key] and gap_s > FIRST_SAVE_S
            if is_news and context.me.peer_id == context.leader.peer_id and follows_cost(context.setup, key):
                kind = "snapshot" if key == SNAPSHOT_INTERVAL else "checkpoint"
                context.notify(SavesSpaced(kind, key, cost.seconds or 0.0, round(gap_s / 60)))

    @property
    def awaits_validation(self) -> bool:
        """Whether the newest commit gets a checkpoint only if the leader asks for it, as the best so far."""
        context = self._context
        return self._skipped is not None and self._skipped.commit == context.step != context.saved.assigned[1]

    def earlier_save(self) -> int | None:
        """Return the commit whose checkpoint was still being written when the newest commit was decided, if any."""
        context = self._context
        word = self._word
        if word is None or not self._is_about(word, context.step):
            return None
        if context.view.tolerated:  # a liar could otherwise keep the run from ever saving
            is_open = context.saved.assigned[1] == word.saving > context.saved.newest_checkpoint[1]
        else:
            is_open = word.saving > context.decision.newest_checkpoint[1]
        return word.saving if is_open else None

    def _is_about(self, word: StillSaving, commit: int) -> bool:
        return (word.timeline, word.commit) == (self._context.timeline, commit)

    def _is_due(self, commit: int, length: int, *, is_postponed: bool = False) -> bool:
        """Whether a round of `length` steps that ends at `commit` calls for a checkpoint.

        It does at the interval, unless postponed, at the run's end, if its loss may be the best, if it is to be
        evaluated, after a change of settings, and to make up for a skipped one.
        """
        context = self._context
        # A leader that knew of no store has let its round pass the commit that was due.
        if is_due(context.setup.checkpoint_interval, commit - length + 1, length) and not is_postponed:
            return True
        if commit == context.last_step or may_become_best(context, commit) or self._is_evaluated(commit, length):
            return True
        return self._owes_one or self._follows_change(commit, length)

    def _is_evaluated(self, commit: int, length: int) -> bool:
        return is_due(self._context.setup.checkpoint.evaluated_every, commit - length + 1, length)

    def _follows_change(self, commit: int, length: int) -> bool:
        return any(change.step == commit - length for change in self._context.decision.changes)
