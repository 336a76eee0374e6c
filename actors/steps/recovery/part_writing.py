"""The parts of a checkpoint that this participant's shards write: its own, and those that it takes over.

Each replica that holds the commit writes one *part* of its stage, and reports the store's *receipt* for it to the
others. If a writer is lost or late, the first other replica that is able to writes that part, too.

Where a lost writer takes its part along (`context.orders_checkpoints`: in a club, or on the nodes' disks), the leader
may order the same checkpoint again. A part that is written, or being written, is then reused.
"""

from __future__ import annotations

from actors.run_events.checkpoints import PartTakenOver, SaveSkipped
from actors.steps.recovery.checkpoint_messages import PartWritten
from actors.steps.recovery.checkpoint_progress import CheckpointProgress
from actors.steps.recovery.checkpoint_writers import CheckpointWriters
from actors.steps.shared import effects, events
from actors.steps.shared.checkpoint_rules import has_store
from actors.steps.shared.step_state import StepContext

REWRITE_S = 6 * 3600.0
"""A checkpoint that is ordered again takes the parts of earlier attempts, since further copies would fill the disks.
After this time they are written anew, in case one of them is damaged."""


class PartWriting:
    """Asks the shards for parts, and reports them. `CheckpointSaver` passes the checkpoint under way as `now`."""

    def __init__(self, context: StepContext, writers: CheckpointWriters) -> None:
        self._context = context
        self._writers = writers
        self._written: dict[tuple[int, int], tuple[effects.SavePart, float, bytes]] = {}
        """For each stage and part, the last one that was written here, with its time and its receipt."""
        self._writing: dict[tuple[int, int, int], effects.SavePart] = {}
        """What the shards are writing, by timeline, commit and part. A new order in a hosted run waits for that."""

    @property
    def under_way(self) -> set[tuple[int, int]]:
        """The checkpoints of which the shards write a part, without those that exist or have failed."""
        saved = self._context.saved
        return {key[:2] for key in self._writing if key[:2] > max(saved.newest_checkpoint, saved.failed_checkpoint)}

    def abandon_all(self) -> None:
        """Stop waiting for the shards, which no longer hold what they were writing."""
        self._writing.clear()

    def abandon(self, place: tuple[int, int]) -> None:
        """Stop waiting for the parts of a checkpoint (timeline, commit), since the store has refused one."""
        self._writing = {key: effect for key, effect in self._writing.items() if key[:2] != place}

    def write(self, now: CheckpointProgress, part: int) -> None:
        """Ask the shards for a part, unless they are writing it or have written the same one recently.

        They keep a copy of the state for one checkpoint only. So the part waits while they write an earlier one.
        """
        now.asked.add(part)
        now.waiting.discard(part)
        context = self._context
        effect = effects.SavePart(*now.place, part, len(now.writers), context.ends_early_at(now.place[1]), now.moments)
        earlier, written_at, receipt = self._written.get((now.stage, part), (None, 0.0, b""))
        if earlier == effect and context.now < written_at + REWRITE_S:
            now.mine[part] = receipt
            self.report(now, part)
        elif self.under_way - {now.place}:
            now.waiting.add(part)
        elif (*now.place, part) not in self._writing or not context.orders_checkpoints:
            context.out.append(effect)
            self._writing = {key: begun for key, begun in self._writing.items() if key[:2] == now.place}
            self._writing[*now.place, part] = effect

    def write_waiting(self, now: CheckpointProgress | None) -> None:
        """Begin the parts that have waited for an earlier checkpoint, if the shards still hold their commit."""
        held = self._context.held
        if now is not None and held.commit == now.place[1] and held.applying is None:
            for part in sorted(now.waiting - now.parts.keys()):
                self.write(now, part)

    def skip_waiting(self, now: CheckpointProgress | None) -> None:
        """Give up the parts that still wait, since the run has gone on and their commit will be gone."""
        if now is None:
            return
        if now.waiting - now.parts.keys() and self.under_way:
            self._context.notify(SaveSkipped(now.place[1], max(self.under_way)[1]))
        now.waiting.clear()

    def write_again(self, now: CheckpointProgress) -> None:
        """Repeat the parts that were left to others after a failure, since their stores may have failed, too."""
        context = self._context
        unwritten = now.asked - now.mine.keys()
        holds = context.held.commit == now.place[1] and context.held.applying is None
        if holds and now.failures >= len(unwritten) and now.place > context.saved.failed_checkpoint:
            for part in sorted(unwritten - now.parts.keys()):
                now.failures -= 1
                self.write(now, part)

    def take_over(self, now: CheckpointProgress | None, *, late: bool = False) -> None:
        """Write the parts of holders that are gone or late, if this participant is the first other able holder."""
        context = self._context
        if now is None or context.held.commit != now.place[1] or context.held.applying is not None:
            return
        able = self._writers.able(now, now.writers)
        for part, peer in enumerate(now.writers):
            missing = part not in now.parts and part not in now.asked
            others = [writer for writer in able if writer != peer]
            if missing and (late or peer not in able) and others[:1] == [context.me.peer_id]:
                if has_store(context, peer) and not self._writers.is_failing(now, peer):
                    context.notify(PartTakenOver(now.place[1], context.me.name, context.name(peer), peer in able))
                self.write(now, part)

    def saved(self, now: CheckpointProgress | None, event: events.PartSaved) -> None:
        """Note a part that the shards have written, and report it if it belongs to the checkpoint under way."""
        context = self._context
        effect = self._writing.pop((event.timeline, event.commit, event.part), None)
        if effect is not None and context.orders_checkpoints:
            self._written[context.me.stage, event.part] = effect, context.now, event.receipt
        if now is None or (event.timeline, event.commit) != now.place:
            return
        if effect is None or effect.parts == len(now.writers):
            now.mine[event.part] = event.receipt
            self.report(now, event.part)
        elif event.part in now.asked and context.held.commit == event.commit and context.held.applying is None:
            self.write(now, event.part)  # a later order has divided the stage among other writers

    def report(self, now: CheckpointProgress, part: int) -> None:
        """Send the receipt of one of this participant's parts to those that may finalize the stage."""
        receivers = now.writers
        if self._context.mesh.rules.repeats_messages:  # then each collector is told only once
            collectors = {*self._writers.collectors(now, now.writers), self._context.me.peer_id}
            receivers = sorted(collectors - now.told.get(part, set()))
            now.told[part] = collectors
        for peer in receivers:
            if peer in self._context.peers.reachable:
                self._context.send(peer, PartWritten(*now.place, now.stage, part, now.mine[part]))
