"""Ends a run when the user's own code, such as a custom loss, has raised a second exception.

In this file, a *part* is such a piece of code. A *glitch* is a value that is not finite (`glitches.py`), and the
*founders* are the trusted members.

    the first exception ──the shards still hold the commit──> their work is repeated, as after a glitch
            └──they are lost──> new shards; the run saves the commit before it tries the step again
    the second ──> the run writes a checkpoint of its last commit, and fails

A stranger's or a liar's tensors can make a correct part fail. So where the run has such members, an exception in a
pass is only a glitch, and `Glitches` ends the run if the founders also fail by themselves.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import replace
from itertools import count

from actors.run_events.errors import PartRaised, microbatch_name
from actors.steps.member.run_stop import RunStop
from actors.steps.pipeline.messages import PartFailed
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.shared import events
from actors.steps.shared.checkpoint_rules import is_guest
from actors.steps.shared.founders import founders_among, trusts_tensors
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_event, on_message
from actors.steps.shared.shard_jobs import Job, Purpose
from actors.steps.shared.step_state import StepContext

FATAL_OCCURRENCE = 2
"""The number of the exception that ends the run."""


class PartFailures(Part):
    """Tells the founders of each exception in the user's code here, and counts those that any founder reports.

    Args:
        context: shared state; `context.saved.before_retry` is written here.
        saver: knows whether a commit has a checkpoint.
        stop: ends the run.
    """

    def __init__(self, context: StepContext, saver: CheckpointSaver, stop: RunStop) -> None:
        super().__init__(context)
        self._saver = saver
        self._stop = stop
        self._numbers = count()
        self._occurrences: set[Hashable] = set()
        self._reporters: set[str] = set()

    @on_event(events.PartRaised)
    def raised(self, event: events.PartRaised) -> None:
        """Report an exception in this participant's shards."""
        context = self._context
        me = context.me.peer_id
        place = _place(event.step, event.job)
        commit = context.step if context.held.commit < 0 else context.held.commit
        message = PartFailed(next(self._numbers), commit, place, event.failure, event.has_lost_state)
        context.notify(self._described(me, message))
        # A contributor cannot end the run. Nor can an exception in a pass whose input may come from a stranger or liar.
        if not context.trust.has_say(me) or (event.job is not None and not trusts_tensors(context)):
            return
        for peer in founders_among(context, sorted(context.view.peers & context.peers.reachable | {me})):
            # A traceback names the folders of its machine, so it stays among the owner's participants.
            is_private = is_guest(context, me) or is_guest(context, peer)
            failure = replace(event.failure, traceback="") if is_private else event.failure
            context.send(peer, replace(message, failure=failure))

    def _described(self, sender: str, message: PartFailed) -> PartRaised:
        failure = message.failure
        return PartRaised(failure.traceback, message.place, failure.summary, self._context.named(sender))

    @on_message(PartFailed)
    def reported(self, sender: str, message: PartFailed) -> None:
        """Count an exception, and end the run at the second one."""
        context = self._context
        member = context.view.member(sender)
        if member is None or not context.trust.has_say(sender):
            context.ignore("an exception at a participant that has no say")
            return
        described = self._described(sender, message)
        if sender != context.me.peer_id:
            context.notify(described)
        self._reporters = (self._reporters | {sender}) & context.view.peers
        is_unsaved = message.has_lost_state and self._lacks_checkpoint(message.commit)
        if len(self._occurrences) < FATAL_OCCURRENCE:
            # Replicas that lose a commit together have met the same exception. The run needs another try to save it.
            attempt = (message.commit, len(context.decision.rollbacks))
            self._occurrences.add(attempt if is_unsaved else (sender, message.number, message.place))
        if not self._is_believed(member.stage):
            return
        if len(self._occurrences) >= FATAL_OCCURRENCE:
            self._stop.fail_after_saving(f"{described.sentence}. A part has now failed twice, so the run ends")
        elif is_unsaved:
            context.saved.before_retry.add(message.commit)

    def decided(self, change: DecisionChange) -> None:
        """Also save the commit to which the run returns, since the part may now fail in an earlier step."""
        context = self._context
        wanted = context.saved.before_retry
        if change.rolled_back and context.setup.first_commit < context.step < max(wanted, default=0):
            wanted.add(context.step)

    def _lacks_checkpoint(self, commit: int) -> bool:
        setup = self._context.setup
        return bool(setup.checkpoint_interval) and commit > setup.first_commit and not self._saver.is_settled(commit)

    def _is_believed(self, stage: int) -> bool:
        """Whether the reports suffice: from more than `view.tolerated` founders, or from all founders of the stage."""
        context = self._context
        founders = founders_among(context, (replica.peer_id for replica in context.view.replicas(stage)))
        return len(self._reporters) > context.view.tolerated or self._reporters.issuperset(founders)


def _place(step: int, job: Job | None) -> str:
    if job is None:
        return f"the update of step {step + 1}"
    return microbatch_name(job.step, job.index, is_training=job.purpose is Purpose.TRAIN)
