"""Brings the changes of settings that a club's trustees have agreed on to the step protocol."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from actors.club.agreed_file import Agreed, requested_commits
from actors.steps.consensus.membership_messages import ChangeOrder
from actors.steps.shared.policies import ChangePolicy
from actors.steps.shared.steering_rules import is_valid, owners_changes
from actors.steps.shared.step_state import StepContext
from checkpoint.format.names import CheckpointId
from sharding.plan.steering import GO_BACK, Change

LOOK_S = 2.0


class TrusteesChange(ChangePolicy):
    """In a club, a change needs the trustees' agreement and not the owner's signature. This knows of none."""

    refusal = "this member has not heard that the trustees agree to its settings"
    proves_itself = False

    def is_authorized(self, order: ChangeOrder, *, is_signed: Callable[[], bool]) -> bool:
        return False

    def commit_to_return_to(self, order: ChangeOrder) -> int | None:
        commit = Change(0, order.settings).values.get(GO_BACK)
        return commit if isinstance(commit, int) else None


class AgreedChanges(TrusteesChange):
    """Follows the file that the member's command writes.

    Args:
        folder: the member's, in which the participant has its own.
        run: the first timeline of the participant's run.
    """

    def __init__(self, folder: Path, run: int) -> None:
        self._folder = folder
        self._run = run
        self._requested = requested_commits(folder)
        self._agreed = Agreed.read(folder, run)

    def is_authorized(self, order: ChangeOrder, *, is_signed: Callable[[], bool]) -> bool:
        """Whether the log had this order at the last look."""
        return order == self._agreed.order(order.number)

    def wanted_commits(self, context: StepContext) -> set[int]:
        """Return the commits to which the run may be sent back. Their checkpoints have to outlast the vote."""
        due = map(self._agreed.order, range(owners_changes(context.decision), len(self._agreed.changes)))
        agreed = (self.commit_to_return_to(order) for order in due if order is not None)
        return self._requested | {commit for commit in agreed if commit is not None}

    def is_abandoned(self, id: CheckpointId) -> bool:
        """Whether the training has returned to a commit before this checkpoint, before the present run."""
        return any(id.timeline < timeline and commit < id.commit for timeline, commit in self._agreed.branches)

    async def follow(self, context: StepContext, give: Callable[[ChangeOrder], None]) -> None:
        """Give the next order again and again until it is decided, since a voter that restarts forgets it."""
        while True:
            await asyncio.sleep(LOOK_S)
            self._requested = requested_commits(self._folder)  # first, since a request leaves it once it is agreed
            self._agreed = Agreed.read(self._folder, self._run)
            order = self._agreed.order(owners_changes(context.decision))
            if order is not None and is_valid(context, order):
                give(order)
