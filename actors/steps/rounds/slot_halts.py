"""Lets an extension keep the leader from beginning a step, for the sake of members that are about to go.

In a club, machines are switched off, and have to save or hand over their state first. The leader's work phase asks
`SlotHalts` before it plans. The core's own class never halts.
"""

from __future__ import annotations

from collections.abc import Callable

from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.rounds.led_slot import LedSlot
from sharding.extensions import Hook


class SlotHalts:
    """Halts no slot: a member that leaves works until its successor is ready."""

    @property
    def awaited_leavers(self) -> set[str]:
        """The members that have to be gone before the next step begins."""
        return set()

    def saves_first(self) -> bool:
        """Pause the slot if a checkpoint has to be written before the view changes, and return whether it has to."""
        return False

    def halts(self) -> bool:
        """Pause the slot if no step may begin, and return whether that is so."""
        return False


_OTHER_HALTS: Hook[Callable[[LedSlot, CheckpointSaver], SlotHalts | None]] = Hook(
    "actors.steps", "step_hooks", "slot_halts"
)


def slot_halts(slot: LedSlot, saver: CheckpointSaver) -> SlotHalts:
    """Return what may halt this slot."""
    for make in _OTHER_HALTS.all():
        if (halts := make(slot, saver)) is not None:
            return halts
    return SlotHalts()
