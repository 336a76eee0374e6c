"""A world in which some participants have no checkpoint store."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from actors.steps.shared import effects, events
from tests.worlds.steps.storage import CheckpointEffect
from tests.worlds.steps.world import StepWorld


class GuestWorld(StepWorld):
    """Newcomers whose name begins with `guest` have a ticket. The store refuses the participants in `locked_out`."""

    def __init__(self, seed: int, layout: list[int], **changes: Any) -> None:
        self.locked_out: set[str] = set()
        values = {"steps": 30, "checkpoint_interval": 3, "validate_every": 0, "rebalance": False, **changes}
        super().__init__(seed, layout, **values)

    def join(self, *names: str, store: bool = False) -> None:
        """Run until these newcomers are members."""
        own = self.setup
        self.setup = own if store else replace(own, checkpoint_interval=0)
        nodes = [self.arrive(name) for name in names]
        self.setup = own
        self.peers.review()
        self.until(lambda: all(node.core.is_voter for node in nodes))

    def until(self, condition: Any, seconds: float = 600.0) -> None:
        deadline = self.now + seconds
        while not condition():
            assert self.now < deadline
            self.run(0.05)

    def sentences(self, kind: str = "checkpoint") -> list[str]:
        return [text for _, _, said, text in self.said if said == kind]

    def give(self, node: Any, event: Any) -> None:
        if isinstance(event, events.PeerUp) and self.nodes[event.peer].name.startswith("guest"):
            event = replace(event, ticket=f"ticket-{event.peer}")
        super().give(node, event)

    def perform(self, node: Any, effect: Any) -> None:
        if isinstance(effect, CheckpointEffect):
            assert node.core.context.setup.checkpoint_interval, f"{node.name} has no store for {effect}"
        writes = isinstance(effect, effects.SavePart | effects.FinalizeStage | effects.CommitCheckpoint)
        if writes and node.name in self.locked_out:
            failed = events.SaveFailed(effect.timeline, effect.commit, "access denied")
            self.kernel.after(0.01, self.deliver, node, node.generation, failed)
        else:
            super().perform(node, effect)
