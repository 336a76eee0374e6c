"""Attaches clubs to the step protocol. Every run imports this file, and only a club's any other of this folder."""

from __future__ import annotations

from functools import partial

from actors.steps.extension import CoreParts, Extension
from actors.steps.recovery.lost_stage import LostStageWatch
from actors.steps.shared.part import Part
from actors.steps.shared.step_state import StepContext


def extend(context: StepContext) -> Extension | None:
    """Return the parts of a member that switches off and comes back, perhaps from a backup."""
    setup = context.setup
    if not setup.members_return:
        return None
    from actors.steps.club.absent_labs import AwaitedLabs
    from actors.steps.club.copied_vote import CopiedVote
    from actors.steps.club.departures import GoingAway, Handover

    # A backup from before this run has no vote in it, which is the oldest possible copy.
    is_copy = context.process.has_copied_vote or not context.process.restart_count

    def last_parts(core: CoreParts) -> tuple[Part, ...]:
        return (CopiedVote(context, core.leader, core.election, core.quorum, core.report, is_copy=is_copy),)

    return Extension(
        lambda core: (AwaitedLabs(context),),
        last_parts=last_parts,
        departure=partial(GoingAway, context),
        interruption=partial(Handover, context) if setup.hands_over else None,
    )


def lost_stage_watch(context: StepContext) -> LostStageWatch | None:
    """Return the policy for lost stages in a club of labs."""
    if not context.setup.awaits_disks:
        return None
    from actors.steps.club.absent_labs import ReturningLabs

    return ReturningLabs(context)
