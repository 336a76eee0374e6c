"""Which checkpoints exist, as a participant learns it from announcements and from listings of the store.

A checkpoint is named by its *place*, (timeline, commit). A *sealed* checkpoint is encrypted, and counts only together
with the hash of its manifest.
"""

from __future__ import annotations

from actors.run_events.checkpoints import CheckpointElsewhere
from actors.steps.consensus.decision import NO_CHECKPOINT
from actors.steps.recovery.checkpoint_messages import CheckpointAnnounced
from actors.steps.shared import effects, events
from actors.steps.shared.checkpoint_rules import has_store, without_store, writers
from actors.steps.shared.named_manifests import HASH_BYTES, known_manifests, note_manifest
from actors.steps.shared.step_state import StepContext


class KnownCheckpoints:
    """Writes what is known of finished checkpoints into `context.saved`, for `CheckpointSaver`.

    Where voters may lie, a peer's announcement is only a reason to list the store. Otherwise a false one would let
    the run end without its last checkpoint.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._announced: dict[str, tuple[int, int]] = {}
        """Peer -> the newest checkpoint that was looked for in the store because of it."""
        self._claimed: dict[str, tuple[int, int, bytes]] = {}
        """Peer -> that checkpoint with the hash that it has named, if the run is sealed."""

    def forget_peer(self, peer: str) -> None:
        """Forget what a peer has announced."""
        self._announced.pop(peer, None)
        self._claimed.pop(peer, None)

    def is_news(self, message: CheckpointAnnounced) -> bool:
        """Whether an announcement is valid, and newer than the newest checkpoint. If not, it counts as ignored."""
        context = self._context
        place = (message.timeline, message.commit)
        if not context.may_exist(place) or place <= context.saved.newest_checkpoint:
            context.ignore("an impossible or known checkpoint")
            return False
        if context.setup.checkpoint.is_sealed and not message.failure and len(message.manifest) != HASH_BYTES:
            context.ignore("a sealed checkpoint without the hash of its manifest")
            return False
        return True

    def note(self, peer: str, message: CheckpointAnnounced) -> bool:
        """Take an announcement that `is_news`, and return whether its checkpoint now counts as existing."""
        context = self._context
        place = (message.timeline, message.commit)
        if message.failure:
            context.saved.failed_checkpoint = max(context.saved.failed_checkpoint, place)
            return False
        # This participant has no store, so it can only take note that others have written the checkpoint.
        if not context.setup.checkpoint_interval:
            context.notify(CheckpointElsewhere(message.commit))
            if has_store(context, peer):
                context.saved.announced = max(context.saved.announced, place)
        if context.view.tolerated and peer != context.me.peer_id:
            if place > self._announced.get(peer, NO_CHECKPOINT):
                self._announced[peer] = place
                self._claimed[peer] = (*place, message.manifest)
                if context.setup.checkpoint_interval:
                    context.out.append(effects.ListCheckpoints())
            return False
        context.saved.newest_checkpoint = place
        note_manifest(context, place, message.manifest)
        return True

    def list_again(self) -> None:
        """Look for announced checkpoints again. In a club, the copy of a manifest may come after its announcement."""
        context = self._context
        is_awaited = max(self._announced.values(), default=NO_CHECKPOINT) > context.saved.newest_checkpoint
        if is_awaited and context.setup.checkpoint_interval:
            context.out.append(effects.ListCheckpoints())

    def take_listing(self, event: events.CheckpointsListed) -> None:
        """Take the checkpoints in the store, without those of abandoned timelines and earlier runs.

        A sealed one counts only with the manifest that a decision or a member has named.
        """
        context = self._context
        places = event.found
        if context.setup.checkpoint.is_sealed:
            # A store on the members' own disks is written only by members. Unless they may lie, all its manifests
            # count. In any other store, a manifest counts only if a member has announced its hash.
            is_own = context.setup.checkpoint.keepers and not context.view.tolerated
            claimed = set(event.manifests if is_own else self._claimed.values())
            for timeline, commit, manifest in sorted(set(event.manifests) & claimed):
                note_manifest(context, (timeline, commit), manifest)
            if is_own:  # decisions name only the last few, of which none may be whole
                oldest = min(context.saved.manifests, default=NO_CHECKPOINT)
                context.saved.older_manifests = {entry[:2]: entry[2] for entry in event.manifests if entry[:2] < oldest}
            places = tuple(
                place for place, digest in known_manifests(context).items() if (*place, digest) in event.manifests
            )
        context.saved.listed_at = context.now
        context.saved.listed_checkpoints = tuple(place for place in places if context.may_exist(place))
        context.saved.newest_checkpoint = max([context.saved.newest_checkpoint, *context.saved.listed_checkpoints])

    def is_settled(self, commit: int) -> bool:
        """Whether a commit's checkpoint exists, or has failed. Without a store, others' word is taken for it."""
        context = self._context
        place = (context.timeline_of(commit), commit)
        if place <= max(context.saved.newest_checkpoint, context.saved.failed_checkpoint):
            return True
        if context.setup.checkpoint_interval:
            return False
        announced = any(place <= newest for peer, newest in self._announced.items() if has_store(context, peer))
        holders = writers(context, context.decision.holders)
        return announced or not holders or bool(without_store(context, holders))
