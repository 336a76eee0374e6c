"""The parts of a checkpoint that is being written: who writes which, and how far each has got."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from actors.run_events.checkpoints import PartTakenOver, SaveSkipped
from actors.steps.recovery.checkpoint_messages import PartWritten
from actors.steps.shared import effects, events
from actors.steps.shared.checkpoint_rules import has_store, without_store, writers
from actors.steps.shared.step_state import StepContext

# What a participant knows of a checkpoint that is being written.


@dataclass
class CheckpointProgress:
    """One checkpoint, as far as is known here."""

    place: tuple[int, int]
    """Timeline and commit."""
    holders: dict[str, int]
    """Participants that held the commit and have a part to write, in order -> stage."""
    stage: int
    """This participant's stage."""
    asked: set[int] = field(default_factory=set)
    """Parts that this participant's shards write."""
    waiting: set[int] = field(default_factory=set)
    """The parts in `asked` that begin only when the shards have written their part of an earlier checkpoint."""
    mine: dict[int, bytes] = field(default_factory=dict)
    """Parts that they have written -> receipt."""
    parts: dict[int, bytes] = field(default_factory=dict)
    """Written parts of this stage -> receipt, regardless of the writer."""
    stages: dict[int, bytes] = field(default_factory=dict)
    """Complete stages -> receipt."""
    unable: set[str] = field(default_factory=set)
    """Holders that have lost the commit."""
    turn: int = 0
    """How often a holder whose turn it was has not acted in time."""
    sealing: bool = False
    """Whether this participant has asked its shards to finalize the stage, and has no answer yet."""
    committing: bool = False
    """Whether this participant has asked for the manifest to be written."""
    told: dict[int, set[str]] = field(default_factory=dict)
    """In a large mesh: part -> those that have been told of it."""
    began: float = 0.0
    """When this participant began to write or to watch the checkpoint, by the protocol's clock."""
    is_interrupted: bool = False
    """Whether a holder was lost meanwhile, or this participant has not followed the checkpoint from its beginning."""
    failures: int = 0
    """How many of the parts in `asked` the store has refused since they were last begun."""
    moments: bool = True
    """Whether this stage's parts have the inner optimizer's moments. Holders keep none."""
    advanced_at: float = 0.0
    """When the newest part of this stage was complete."""

    @property
    def writers(self) -> list[str]:
        """The holders of this stage; the n-th of them writes part n."""
        return [peer for peer, stage in self.holders.items() if stage == self.stage]

    @property
    def written(self) -> bool:
        """Whether all parts of this stage are in the store."""
        return len(self.parts) == len(self.writers)


# Which holders of a commit can write its checkpoint, and whose turn it is to complete it.


MAX_NAMED = 3
"""Replicas that a warning names."""


class CheckpointWriters:
    """Judges the holders for `CheckpointSaver`, and adds no effects.

    Each participant judges by whom it can reach, so two may both think that it is their turn. That does no harm,
    because finalizing a stage and writing a manifest can be repeated.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.failed_at: dict[str, int] = {}
        """Peer -> the newest commit that its store has not taken. `CheckpointSaver` keeps it up to date."""

    def why_impossible(self, holders: Mapping[str, int]) -> str:
        """Return why these participants cannot write a checkpoint, and the remedy; empty if they can."""
        unsaved = without_store(self._context, holders)
        if not unsaved:
            return ""
        peers = [peer for replicas in unsaved.values() for peer in replicas]
        names = self._context.names(peers[:MAX_NAMED]) + (" and others" if len(peers) > MAX_NAMED else "")
        return (
            f"stage {', '.join(map(str, unsaved))} is held only by participants without checkpoint.url ({names}). "
            "Let a machine that reaches the store join, with checkpoint.url set to it"
        )

    def first_of(self, progress: CheckpointProgress) -> list[str]:
        """Return the holders that may complete this stage, or the checkpoint, also after a few more have failed."""
        most = self._context.mesh.rules.max_collectors
        if most is None:
            return list(progress.holders)
        return sorted({*progress.writers[: 2 * most], *list(progress.holders)[: 2 * most]})

    def able(self, now: CheckpointProgress, peers: Iterable[str]) -> list[str]:
        """Return the holders that can be reached, serve the same stage, have a store, and have not lost the commit.

        Those whose store has failed count only if there are no others.
        """
        context = self._context
        members = (context.view.member(peer) for peer in peers if peer in context.peers.reachable)
        serving = {member.peer_id: member.stage for member in members if member is not None}
        lost = {*context.peers.gone, *now.unable}
        here = [peer for peer, stage in serving.items() if peer not in lost and stage == now.holders[peer]]
        able = [peer for peer in here if has_store(context, peer)]
        return [peer for peer in able if not self.is_failing(now, peer)] or able

    def is_failing(self, now: CheckpointProgress, peer: str) -> bool:
        """Whether a peer's store has failed at this checkpoint, or at one of the two before: attempts take time."""
        since = now.place[1] - 2 * self._context.setup.checkpoint_interval
        return peer in self.failed_at and self.failed_at[peer] >= since

    def collectors(self, now: CheckpointProgress, peers: Iterable[str]) -> list[str]:
        """Return the able holders among these that hear of written parts."""
        return self.able(now, peers)[: self._context.mesh.rules.max_collectors]

    def leaves_to_collectors(self, now: CheckpointProgress) -> bool:
        """Whether only a few writers complete the stage, and this participant is not one of them."""
        context = self._context
        is_limited = context.mesh.rules.max_collectors is not None
        return is_limited and context.me.peer_id not in self.collectors(now, now.writers)

    def is_our_turn(self, now: CheckpointProgress, peers: Iterable[str]) -> bool:
        """Whether it is this participant's turn: it is the first able holder, or those before it did not act."""
        able = self.collectors(now, peers)
        return bool(able) and able[now.turn % len(able)] == self._context.me.peer_id

    def doubts_failure(self, peer: str, commit: int) -> bool:
        """If voters may lie, a checkpoint has failed only when all writers of a stage say so."""
        context = self._context
        if not context.view.tolerated or peer == context.me.peer_id:
            return False
        here = writers(context, (one.peer_id for one in context.view.members if one.peer_id in context.peers.reachable))
        stage = [one for one in here if here[one] == here.get(peer) and has_store(context, one)]
        return peer not in stage or any(self.failed_at.get(one, -1) < commit for one in stage)


# The parts of a checkpoint that this participant's shards write: its own, and those that it takes over.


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
        self._writing = {key: one for key, one in self._writing.items() if key[:2] != place}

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
            self._writing = {key: one for key, one in self._writing.items() if key[:2] == now.place}
            self._writing[*now.place, part] = effect

    def write_waiting(self, now: CheckpointProgress | None) -> None:
        """Begin the parts that have waited for an earlier checkpoint, if the shards still hold their commit."""
        held = self._context.held
        if now is not None and held.commit == now.place[1] and held.applying is None:
            for part in sorted(now.waiting - now.parts.keys()):
                self.write(now, part)

    def skip_waiting(self, now: CheckpointProgress | None) -> None:
        """The run goes on, so parts that still wait can never be written."""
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
        """The first other holder writes the parts of holders that are gone or late."""
        context = self._context
        if now is None or context.held.commit != now.place[1] or context.held.applying is not None:
            return
        here = self._writers.able(now, now.writers)
        for part, peer in enumerate(now.writers):
            missing = part not in now.parts and part not in now.asked
            others = [one for one in here if one != peer]
            if missing and (late or peer not in here) and others[:1] == [context.me.peer_id]:
                if has_store(context, peer) and not self._writers.is_failing(now, peer):
                    context.notify(PartTakenOver(now.place[1], context.me.name, context.name(peer), peer in here))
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
