"""When a replica takes the inner steps of a round. It needs no order for that: the plans tell it.

A plan has microbatches of one step. A replica's step is over when it has counted those that pass it, or when work of
another step arrives. It takes at most n inner steps for the round's n-th step. So repeats of a lost replica's
microbatches join the open step of a replica that has come further, and one that begins anew goes through them step by
step.
"""

from __future__ import annotations

from actors.steps.consensus.planned_route import PlanNumber


class InnerSteps:
    """The inner steps of one replica since it had the weights with which the round began."""

    def __init__(self) -> None:
        self.plan: PlanNumber = (0, 0, 0)
        """The newest plan of which something has arrived."""
        self.place = -1
        """Place of that plan's step in the round, from 0 on; -1 before the first."""
        self.has_counted = False
        """Whether the replica has counted a microbatch since the plans turned to that step."""
        self._has_gradient = False
        self._taken = 0

    def is_over(self, plan: PlanNumber, place: int) -> bool:
        """Whether work of this plan and step shows that the plans have turned to another step."""
        return plan > self.plan and place != self.place

    def follow(self, plan: PlanNumber, place: int) -> None:
        """Work of this plan and step has arrived."""
        if self.is_over(plan, place):
            self.place, self.has_counted = place, False
        self.plan = max(self.plan, plan)

    def count(self) -> None:
        """The replica has counted a microbatch."""
        self.has_counted = self._has_gradient = True

    def take(self) -> bool:
        """The replica's work of the step is over. Return whether it takes an inner step."""
        if not self._has_gradient or self._taken > self.place:
            return False
        self._has_gradient, self._taken = False, self._taken + 1
        return True
