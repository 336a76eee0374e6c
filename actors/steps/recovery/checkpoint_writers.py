"""Which holders of a commit can write its checkpoint, and whose turn it is to complete it.

The *holders* are the members that had the commit when the checkpoint became due. Each writes a part, and one of them
finalizes each stage and the manifest. In a large mesh only the first few able holders, the *collectors*, hear of the
written parts and take turns at that. The argument `now` is the checkpoint under way.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from actors.steps.recovery.checkpoint_progress import CheckpointProgress
from actors.steps.shared.checkpoint_rules import has_store, without_store, writers
from actors.steps.shared.step_state import StepContext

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
        """Whether to doubt a reported failure. If voters may lie, all writers of the stage have to report it."""
        context = self._context
        if not context.view.tolerated or peer == context.me.peer_id:
            return False
        stage_of = writers(
            context, (member.peer_id for member in context.view.members if member.peer_id in context.peers.reachable)
        )
        replicas = [
            writer for writer in stage_of if stage_of[writer] == stage_of.get(peer) and has_store(context, writer)
        ]
        return peer not in replicas or any(self.failed_at.get(replica, -1) < commit for replica in replicas)
