"""`tessera remove-voters --after` in virtual time."""

from __future__ import annotations

from actors.interface.removal_watch import RemovalWatch
from actors.participant.status_snapshot import vote_statuses
from actors.steps.consensus.membership_messages import RemoveVoters
from actors.steps.shared import events
from tests.worlds.steps.world import StepWorld

LOOK_S = 2.0


class OwnerWatch:
    """Looks through the oldest participant that runs, as if that were always on the owner's own Ray cluster."""

    def __init__(self, world: StepWorld, after_s: float) -> None:
        self._world = world
        self._watch = RemovalWatch(after_s)
        self.removals = 0
        world.kernel.after(LOOK_S, self._look)

    def _look(self) -> None:
        world = self._world
        world.kernel.after(LOOK_S, self._look)
        node = next((node for node in world.up() if node.core.started), None)
        if node is None:
            return
        view = node.core.context.view
        votes = (vote_statuses(node.core, voting=voting) for voting in (True, False))
        removal = self._watch.look(world.now, view.number, view.quorum, *votes)
        if removal is not None:
            self.removals += 1
            known = max((one.core.context.decision for one in world.up()), key=lambda decision: decision.slot)
            world.invariants.forget_after(known)
            message = RemoveVoters(removal.view_number, removal.voters, "")
            world.deliver(node, node.generation, events.Received(node.peer, message))
