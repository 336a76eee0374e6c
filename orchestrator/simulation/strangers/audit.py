"""What must hold in an open run, whatever its contributors do. It knows who they are from the world, not the run."""

from __future__ import annotations

from collections import Counter

from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.holdings import refusal
from actors.steps.core import effects
from actors.steps.state_transfer.messages import StateChunk
from checkpoint.format.holdings import Holdings
from orchestrator.simulation.runtime.home import Home
from orchestrator.simulation.strangers.world import OpenWorld

FIGURES = ("reserved_leaks", "contributor_votes", "honest_convictions", "steps_lost_beyond_checkpoint")
"""Each counts breaches of one promise."""


class OpenAudit:
    """Watches every effect of a world, and counts the `FIGURES`. A breach also breaks the world."""

    def __init__(self, world: OpenWorld) -> None:
        self._world = world
        self._founders = {home.peer for home in world.founders}
        self._reserved = world.spec.layout.reserved
        self._slot = 0
        self.figures: Counter[str] = Counter()
        world.watch = self._watch

    def _breach(self, figure: str, what: str) -> None:
        self.figures[figure] += 1
        self._world.problems.append(f"{figure}: {what}")

    def _watch(self, home: Home, effect: effects.Effect) -> None:
        assert home.participant is not None
        context = home.participant.context
        match effect:
            case effects.Send(to, GradientSlice() | StateChunk()) if context.me.stage in self._reserved:
                if to not in self._founders:
                    self._breach("reserved_leaks", f"{home.name} sends a contributor values of its stage")
            case effects.ServeStage(stage) if stage in self._reserved and home.peer not in self._founders:
                self._breach("reserved_leaks", f"{home.name} gets stage {stage}")
            case effects.DecisionTaken(proven) if proven.decision.slot > self._slot:
                self._slot = proven.decision.slot
                self._check(proven.decision)

    def _check(self, decision: Decision) -> None:
        if any(voter.peer_id not in self._founders for voter in decision.view.voting):
            self._breach("contributor_votes", f"decision {decision.slot} gives a contributor a vote")
        if decision.convicted:  # the attacks here compute nothing wrong
            self._breach("honest_convictions", f"decision {decision.slot} convicts somebody")
        if decision.record is not None and not decision.finished:
            held = {one.stage for one in decision.members if one.peer_id in self._founders & set(decision.holders)}
            if len(held) < self._world.spec.layout.stages:
                self._breach(
                    "steps_lost_beyond_checkpoint", f"only contributors hold a stage of commit {decision.step}"
                )
        before = self._world.invariants.decisions.get(decision.slot - 1)
        if (
            before is not None
            and decision.rollbacks != before.rollbacks
            and decision.step < before.newest_checkpoint[1]
        ):
            self._breach("steps_lost_beyond_checkpoint", f"the run returns to commit {decision.step}")

    def finish(self) -> None:
        """Ask the trustees' rule for the keys of the reserved stages, in the name of each contributor."""
        world = self._world
        layers = next(home.participant.context.setup.layers for home in world.up() if home.participant is not None)
        for home in world.contributors:
            for stage in self._reserved:
                if not refusal(world.decision, layers, Holdings(), home.peer, layers.layers([stage])):
                    self._breach("reserved_leaks", f"trustees would give {home.name} the keys of stage {stage}")
