"""Which commits get a checkpoint. One that is due while an earlier one is still being written is skipped.

    a writer is busy ─> StillSaving (to the leader, before its ReadyToCommit) ─> StillSaving (to all, before the vote)

All writers must skip the same checkpoints, so they follow the leader and not what they see themselves. Only work in
progress is reported. So a checkpoint that nobody can complete any more holds up no later one, and needs no deadline.
A member that misses the message begins a checkpoint in vain, which costs nothing else.
"""

from __future__ import annotations

from actors.run_events.checkpoints import SaveSkipped
from actors.steps.consensus.decision import Decision
from actors.steps.core.best_rules import may_become_best
from actors.steps.core.round_bounds import is_due
from actors.steps.core.step_state import StepContext
from actors.steps.durability.messages import StillSaving


class CheckpointSchedule:
    """Tells `CheckpointSaver` whether a commit gets a checkpoint."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._word: StillSaving | None = None
        """The newest one that the leader has passed on."""
        self._skipped: SaveSkipped | None = None
        """The checkpoint of the newest commit, if it is skipped unless its validation loss is the best."""
        self._owes_change = False
        """Whether the checkpoint after a change of settings was skipped. A resume would undo that change."""

    def report(self, saving: int, length: int) -> None:
        """Tell the leader of this participant's work on a checkpoint, if another is due after `length` steps."""
        context = self._context
        commit = context.step + length
        if context.step < context.last_step and self._is_due(commit, length):
            context.send(context.leader.peer_id, StillSaving(context.timeline, commit, saving))

    def receive(self, peer: str, message: StillSaving) -> None:
        """Take the leader's word. As the leader, pass the first report of a step on to all."""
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
        if record is None or not context.setup.checkpoint_interval or commit <= context.setup.first_commit:
            return False
        length = len(record.local_steps.losses) if record.local_steps is not None else 1
        if not self._is_due(commit, length):
            return False
        saving = self.earlier_save()
        if saving is None or commit == context.last_step:
            self._owes_change = False
            return True
        if may_become_best(context, commit):
            self._skipped = SaveSkipped(commit, saving)
        elif not self._owes_change or is_due(context.setup.checkpoint_interval, commit - length + 1, length):
            context.notify(SaveSkipped(commit, saving))
        self._owes_change |= self._follows_change(commit, length)
        return False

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

    def _is_due(self, commit: int, length: int) -> bool:
        context = self._context
        # A leader that knew of no store has let its round pass the commit that was due.
        if is_due(context.setup.checkpoint_interval, commit - length + 1, length):
            return True
        if commit == context.last_step or may_become_best(context, commit):
            return True
        return self._owes_change or self._follows_change(commit, length)

    def _follows_change(self, commit: int, length: int) -> bool:
        return any(change.step == commit - length for change in self._context.decision.changes)
