"""Attaches clubs to the step protocol. Every run imports this file, and only a club's any other of this folder."""

from __future__ import annotations

from functools import partial

from actors.steps.extension import CoreParts, Extension
from actors.steps.member.interruption import Interruption
from actors.steps.pipeline.shard_queue import ShardQueue
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.recovery.lost_stage import LostStageWatch
from actors.steps.recovery.ordered_rollback import OrderedRollback
from actors.steps.recovery.pause_snapshots import PauseSnapshots
from actors.steps.rounds.led_slot import LedSlot
from actors.steps.rounds.slot_halts import SlotHalts
from actors.steps.shared.part import Part
from actors.steps.shared.step_state import StepContext


def extend(context: StepContext) -> Extension | None:
    """Return the parts of a member that switches off and comes back, perhaps from a backup."""
    setup = context.setup
    if not setup.hosted:
        return None
    from actors.steps.club.absent_labs import AwaitedLabs
    from actors.steps.club.copied_vote import CopiedVote
    from actors.steps.club.departures import GoingAway, Handover
    from actors.steps.club.returning_members import ReturningMembers

    context.absence = ReturningMembers(context)
    # A backup from before this run has no vote in it, which is the oldest possible copy.
    is_copy = context.process.has_copied_vote or not context.process.restart_count

    def last_parts(core: CoreParts) -> tuple[Part, ...]:
        return (CopiedVote(context, core.leader, core.election, core.quorum, core.report, is_copy=is_copy),)

    def interruption(pauses: PauseSnapshots, queue: ShardQueue, saver: CheckpointSaver) -> Interruption:
        if setup.hands_over:
            return Handover(context, pauses, queue, saver)
        return Interruption(context, pauses, queue)

    return Extension(
        lambda core: (AwaitedLabs(context),),
        last_parts=last_parts,
        departure=partial(GoingAway, context),
        interruption=interruption,
    )


def lost_stage_watch(context: StepContext) -> LostStageWatch | None:
    """Return the policy for lost stages in a club of labs."""
    if not context.setup.awaits_disks:
        return None
    from actors.steps.club.absent_labs import ReturningLabs

    return ReturningLabs(context)


def ordered_rollback(context: StepContext) -> OrderedRollback | None:
    """Return what takes a club's run back to the checkpoint that its trustees have chosen."""
    if not context.setup.hosted:
        return None
    from actors.steps.club.trustees_rollback import TrusteesRollback

    return TrusteesRollback(context)


def slot_halts(slot: LedSlot, saver: CheckpointSaver) -> SlotHalts | None:
    """Return what halts a club's run while a member switches off."""
    if not slot.context.setup.hosted:
        return None
    from actors.steps.club.switch_offs import SwitchOffs

    return SwitchOffs(slot, saver)
